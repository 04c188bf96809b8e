"""The interface for modes, which differ in how clients' packets reach the gateways.

| mode | a client's packets reach | file |
|---|---|---|
| `shared` | all gateways, so each one can serve it | this one |
| `floating` | the gateway that holds the virtual IP | `floating.py` |
| `balanced` | the gateway that a router or load balancer chooses | `balanced.py` |

In the last two, the network chooses the gateway, and the session follows. So an operator cannot move a single client
there, and a drain has to wait for the network.

**No mode can make two gateways serve one client.** A mode only expresses preferences: which gateway should request a
session, and whether a client that this node owns should be installed yet. All it gets is a `ModeContext`, which gives
no access to the gate, the data path or the node. Sessions change owners through the ordinary operations. Only
`InstalledClients` adds a client to the data path, only while the node owns it, and it removes clients without
consulting the mode. So a faulty mode can cost availability, but nothing else.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from types import MappingProxyType
from typing import ClassVar, NamedTuple

from raftstore.config.tables import SHARED
from raftstore.gateway.loops import Work
from raftstore.gateway.traffic import Traffic
from raftstore.node.gateway_api import Steering
from raftstore.routing import Placement
from raftstore.status import GatewayStatus
from raftstore.types import Binding, Session

# How long a drain waits for clients to be fetched. In `balanced` it then hands the rest over. In `floating` it fails,
# and they stay.
NETWORK_LEAVES_S = 30.0


class HealthSummary(NamedTuple):
    """What the checks, the probes and the clients say about this gateway. `Situation` in `choice.py` explains each."""

    has_own_fault: bool
    is_forwarding_disputed: bool
    fails_probe: bool
    traffic: Traffic | None  # None if the data path does not measure it
    passes_probes: bool = False
    drops_new_connections: bool = False


@dataclass(frozen=True, slots=True)
class ModeContext:
    """Everything that a mode can read or request. It holds only functions, and none returns a part of the gateway.

    Each `str` argument is the id of a session, unless it is the name of a task.
    """

    node_id: str

    # The cluster, as this node knows it. None of these blocks.
    owned_epoch: Callable[[str], int | None]  # as `Node.owned_epoch`
    owner_of: Callable[[str], str | None]
    get: Callable[[str], Awaitable[Session | None]]
    cluster_time_ms: Callable[[], int]
    healthy_others: Callable[[], Sequence[str]]  # as `GatewayApi.healthy_others`
    lease_ns: Callable[[], int]  # how long the longest lease lasts

    # This gateway
    clients: Callable[[], Mapping[str, bytes]]  # as `Gateway.clients`
    knows_data_path: Callable[[], bool]  # whether it has seen what a previous process left behind, and read its clients
    is_installed: Callable[[str], bool]
    is_heard: Callable[[str], bool]  # whether the client is installed, and has sent something here
    takes_clients: Callable[[], bool]  # whether it is healthy, or no other is known to be healthier
    standing: Callable[[], HealthSummary]
    has_heard_since: Callable[[int], bool]  # whether any client was heard after that `SystemClock` time
    is_leaving: Callable[[], bool]  # whether it is draining or stopping, so traffic is about to move away

    # Observations by the mode
    note_heard: Callable[[], None]  # A real client has reached this gateway.

    # Requests. The last four are ordinary operations, as in `GatewaySessions`.
    enqueue: Callable[[str], None]  # Reconcile this client now rather than in the next round.
    enqueue_all: Callable[[], None]
    move: Callable[[Session, str], Awaitable[None]]
    set_value: Callable[[Session, bytes], Awaitable[Session]]
    pass_on: Callable[[Session], Awaitable[bool]]
    forget_refusals: Callable[[Session], Awaitable[None]]

    # The lock that `carry` and `release` hold. Holding it can delay a release, which blocks the deadline.
    lock: Callable[[str], AbstractAsyncContextManager[None]]
    is_lock_in_use: Callable[[str], bool]

    # Background tasks, as in `Loops`
    repeat: Callable[[str, Work, float], None]
    attempt: Callable[[str, Work], Awaitable[bool]]
    last_error: Callable[[str], str | None]


class Mode:
    """`shared` mode, and the base class of the others. A mode may use its context as soon as the gateway starts."""

    name: ClassVar[str] = SHARED
    # Whether every gateway hears every client. Only then can another one take a client that is refused here.
    reaches_all: ClassVar[bool] = True
    detour_ns: ClassVar[int] = 0  # how long clients' replies may go elsewhere through no fault of this gateway
    own_entries: ClassVar[Mapping[str, bytes]] = MappingProxyType({})  # sessions in addition to the table's clients

    def __init__(self, context: ModeContext) -> None:
        self._context = context

    def steering(self) -> Steering:
        """Return what the node must know for takeovers and drains."""
        return Steering()

    def start(self) -> None:
        """Start the mode's own loops."""

    def close(self) -> None:
        """Stop anything that the mode started outside the gateway's loops."""

    # --- the sessions of `own_entries`, which never reach the data path -----------------------------------------------
    def carry_own(self, session_id: str) -> None:
        """Start acting for one of these sessions. This must not block, or it would delay its release and the gate."""

    def release_own(self, session_id: str) -> None:
        """Stop acting for it."""

    def carried_own(self) -> Collection[str]:
        """Return the sessions that are currently carried."""
        return ()

    async def note_order(self, session: Session) -> None:
        """Handle an operator's move or drain of one of them. It has been released, and leaves when this returns."""

    # --- what the gateway asks about clients --------------------------------------------------------------------------
    def see(self, session: Session) -> None:
        """Observe a client's session. Called once in each sweep of the reconciler."""

    def forget(self, session_id: str) -> None:
        """Handle a client that was added, changed or removed."""

    def may_install(self, session_id: str) -> bool:
        """Return whether a client that this node owns should be put into the data path now."""
        return True

    def install_with(self, session_id: str) -> Binding | None:
        """Handle a client being installed. Returns its endpoint, if the mode knows a newer one."""
        return None

    def may_serve(self) -> bool:
        """Return whether this gateway should now start serving its clients."""
        return True

    def tries_others(self) -> bool:
        """Return whether the mode itself tries other gateways when clients are silent. If so, its rank is kept."""
        return False

    def expects_answers(self) -> bool:
        """Return whether responses to this gateway's handshake initiations can arrive here now."""
        return True

    def creator(self, able: Placement, session_id: str) -> str | None:
        """Return which of these gateways should create the session of a new client."""
        return able.preferred_node(session_id)

    def evacuation_target(self, fitter: Placement, session_id: str) -> str | None:
        """Return which of these gateways gets the client because this one is unhealthy, or None if it stays."""
        return fitter.preferred_node(session_id)

    def fetch_with(self, session: Session) -> Binding | None:
        """Return the binding with which to fetch a session that another node owns, or None to leave it there."""
        return None

    def note_fetched(self, session_id: str, binding: Binding) -> None:
        """Handle a session that was fetched with this binding. It may leave again before it is installed."""

    # --- status for operators -----------------------------------------------------------------------------------------
    def problem(self) -> str | None:
        """Return why this gateway is doubtful in this mode, or None."""
        return None

    def why_not_serving(self) -> str | None:
        """Return why clients do not reach this gateway although they should, or None. This does not move clients."""
        return None

    def warnings(self) -> Sequence[str]:
        """Return messages about problems that an operator should fix."""
        return ()

    def status(self) -> GatewayStatus:
        """Return what the mode adds to the node's status. Thread-safe."""
        return {"mode": self.name}


ModeMaker = Callable[[ModeContext], Mode]


class FetchingMode(Mode):
    """The base class for modes in which the network delivers a client's packets to only one gateway.

    - **That gateway fetches the client.** It asks the owner for the session as `Node.attach` does. So the owner
      releases the client first, or its lease has expired. The owner's five-second hold does not apply, because the
      requesting gateway knows where the packets arrive.
    - **A gateway that the network has not chosen hears no clients,** but is still healthy.
    - **On a drain, the traffic moves first.** The gateway keeps serving each client until another gateway fetches it.
    """

    reaches_all = False
