"""The one interface behind which the ways differ in which clients' packets reach the gateways.

| mode | a client's packets reach | file |
|---|---|---|
| `shared` | all gateways, so each one can serve it | this one |
| `floating` | the gateway that holds the virtual IP | `floating.py` |
| `balanced` | the gateway that a router or load balancer chooses | `balanced.py` |

**No mode can make two gateways serve one client.** A mode only wishes: who should ask for a session, and whether a
client that this node owns is installed yet. All that it gets is a `ModeContext`, which leads neither to the gate nor to
the data path nor to the node. Sessions change their owners by the ordinary operations. `InstalledClients` alone puts a
client into the data path, only while the node owns it, and takes it out without asking the mode. So a mode that wishes
wrongly costs service, and nothing else.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from types import MappingProxyType
from typing import ClassVar, NamedTuple

from raftstore.config.tables import SHARED
from raftstore.gateway.loops import Work
from raftstore.gateway.traffic import Traffic
from raftstore.members import ClusterMap, why_level_too_low
from raftstore.routing import Placement
from raftstore.status import GatewayStatus
from raftstore.store.gateway_api import Steering
from raftstore.types import Binding, Session

MODES_LEVEL = 2  # A gateway that speaks only protocol level 1 would end the sessions of a mode, and insist on clients.
NETWORK_LEAVES_S = 30.0  # how long a drain waits for clients to be fetched


class HealthSummary(NamedTuple):
    """What the checks, the probes and the clients say about this gateway. `Situation` in `choice.py` explains each."""

    has_own_fault: bool
    is_forwarding_disputed: bool
    fails_probe: bool
    traffic: Traffic | None  # None if the data path does not measure it


@dataclass(frozen=True, slots=True)
class ModeContext:
    """All that a mode can learn and ask for. It holds functions only, and none of them returns a part of the gateway.

    Each `str` argument is the id of a session, unless it is the name of a piece of work.
    """

    node_id: str

    # The cluster, as this node knows it. None of these waits.
    owned_epoch: Callable[[str], int | None]  # as `Node.owned_epoch`
    owner_of: Callable[[str], str | None]
    get: Callable[[str], Awaitable[Session | None]]
    cluster_map: Callable[[], ClusterMap | None]
    cluster_time_ms: Callable[[], int]
    healthy_others: Callable[[], Sequence[str]]  # as `GatewayApi.healthy_others`
    lease_ns: Callable[[], int]  # how long the longest lease lasts

    # This gateway
    clients: Callable[[], Mapping[str, bytes]]  # as `Gateway.clients`
    knows_data_path: Callable[[], bool]  # whether it has seen what an earlier process has left, and read its clients
    is_installed: Callable[[str], bool]
    is_heard: Callable[[str], bool]  # whether the client is installed, and has sent something here
    takes_clients: Callable[[], bool]  # whether it is healthy, or none is known to be fitter
    standing: Callable[[], HealthSummary]
    has_heard_since: Callable[[int], bool]  # whether any client was heard after that time of `SystemClock`
    is_leaving: Callable[[], bool]  # whether it is drained or stops, so that the network is about to leave it

    # What the mode has seen
    note_heard: Callable[[], None]  # A real client has reached this gateway.

    # Wishes. The last four are ordinary operations, as in `GatewaySessions`.
    enqueue: Callable[[str], None]  # The reconciler asks the mode about this client now, and not in its next round.
    enqueue_all: Callable[[], None]
    move: Callable[[Session, str], Awaitable[None]]
    set_value: Callable[[Session, bytes], Awaitable[Session]]
    pass_on: Callable[[Session], Awaitable[bool]]
    forget_refusals: Callable[[Session], Awaitable[None]]

    # The lock that `carry` and `release` hold. To hold it can delay a release, and then the deadline does not move.
    lock: Callable[[str], AbstractAsyncContextManager[None]]
    is_lock_in_use: Callable[[str], bool]

    # Work in the background, as in `Loops`
    repeat: Callable[[str, Work, float], None]
    attempt: Callable[[str, Work], Awaitable[bool]]
    last_error: Callable[[str], str | None]


class Mode:
    """The mode `shared`, from which the others derive. A mode may use its context as soon as the gateway starts."""

    name: ClassVar[str] = SHARED
    # Whether every gateway hears every client. Only then can another one stand in for a client that is refused here.
    reaches_all: ClassVar[bool] = True
    detour_ns: ClassVar[int] = 0  # for how long the answers of clients may go elsewhere without a fault of this gateway
    own_entries: ClassVar[Mapping[str, bytes]] = MappingProxyType({})  # sessions beside those of the table's clients

    def __init__(self, context: ModeContext) -> None:
        self._context = context

    def steering(self) -> Steering:
        """Return what the node must know for takeovers and drains."""
        return Steering()

    def start(self) -> None:
        """Begin the mode's own loops."""

    def close(self) -> None:
        """End all that the mode has begun outside of the gateway's loops."""

    # --- the sessions of `own_entries`, which never reach the data path -----------------------------------------------
    def carry_own(self, session_id: str) -> None:
        """Begin to act for one of them. This does not wait, or its release and the gate would be held up."""

    def release_own(self, session_id: str) -> None:
        """Act for it no more."""

    def carried_own(self) -> Collection[str]:
        """Return those for which `carry_own` was called last."""
        return ()

    async def note_order(self, session: Session) -> None:
        """Handle an operator's move or drain of one of them. It has been released, and leaves when this returns."""

    # --- what the gateway asks about clients --------------------------------------------------------------------------
    def see(self, session: Session) -> None:
        """Take note of a client's session. This happens once in each sweep of the reconciler."""

    def forget(self, session_id: str) -> None:
        """Take note that a client was added, changed or removed."""

    def may_install(self, session_id: str) -> bool:
        """Return whether a client that this node owns should be put into the data path now."""
        return True

    def install_with(self, session_id: str) -> Binding | None:
        """Take note that a client is put into the data path. Returns its endpoint, if the mode knows a newer one."""
        return None

    def may_serve(self) -> bool:
        """Return whether this gateway should begin to serve the clients that it owns now."""
        return True

    def tries_others(self) -> bool:
        """Return whether the mode itself tries other gateways when clients are silent. Then that lowers no rank."""
        return False

    def expects_answers(self) -> bool:
        """Return whether the answers to this gateway's handshake initiations can arrive here now."""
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
        """Take note that a session has come here with this binding. It may be gone again before it is installed."""

    # --- what operators are told --------------------------------------------------------------------------------------
    def problem(self) -> str | None:
        """Return why this gateway is doubtful in this mode, or None."""
        return None

    def why_forbidden(self) -> str | None:
        """Return why no gateway of this cluster may use the mode, or None."""
        return None

    def why_not_serving(self) -> str | None:
        """Return why clients do not reach this gateway although they should, or None. It moves no client."""
        return self.why_forbidden()

    def warnings(self) -> Sequence[str]:
        """Return sentences about what an operator should mend."""
        return ()

    def status(self) -> GatewayStatus:
        """Return what the mode adds to the node's status. Any thread may ask."""
        return {"mode": self.name}


ModeMaker = Callable[[ModeContext], Mode]


class FetchingMode(Mode):
    """What the modes have in common in which the network brings a client's packets to one gateway only.

    - **That gateway fetches the client.** It asks the owner for the session as `Node.attach` does. So the owner
      releases the client first, or its lease has ended. The owner may not insist on its first five seconds, because the
      one who asks knows where the packets arrive.
    - **A gateway that the network has not chosen hears nobody,** and is healthy all the same.
    - **The network leaves first** at a drain. The gateway goes on to serve each client until another one fetches it.
    """

    reaches_all = False

    def why_forbidden(self) -> str | None:
        """Refuse a cluster in which a gateway of an earlier release may still run."""
        cluster_map = self._context.cluster_map()
        if cluster_map is None:
            return None  # The node has no lease either.
        refusal = why_level_too_low(cluster_map, MODES_LEVEL, f'the mode "{self.name}"')
        return None if refusal is None else refusal.detail
