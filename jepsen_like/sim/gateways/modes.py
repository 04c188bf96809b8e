"""What `floating` and `balanced` share: a gateway that fetches its clients, and the checks for fetching.

The checks observe a gateway's calls to its node and its data path. Each mode adds its own checks (`mode_*`).

- A gateway that the network has not chosen does not fetch the same client twice, unless the network has changed.
- A gateway is unhealthy only after a kernel or disk fault, or after a silence that `evidence.py` observed.
- In calm runs, a gateway that should fetch a client does so within `FETCH_MAX_NS`, provided that all nodes have leases
  and no program has failed.
- In calm runs, a gateway never releases a client that it still owns, even during a drain, unless a program has failed.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.tunnels import Route, Tunnels
from jepsen_like.sim.machine.kernel import SimGateway
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.gateway.api import engine_of
from raftstore.gateway.modes.mode import ModeMaker
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.types import Binding, Session

POLL_NS = 250 * MS
FETCH_MAX_NS = 2_500 * MS  # covers a reconciler pass, a release, three commits and an election


class FetchingGateway(SimGateway, ABC):
    """The production gateway in a fetching mode, in front of a kernel that performs handshakes."""

    def __init__(self, watch: ModeWatch, process: Process, mode: ModeMaker) -> None:
        super().__init__(process.node, process.machine.kernel, mode)
        self.process = process
        self.engine = engine_of(self)
        self._watch = watch
        self._world = watch.world
        self._tunnels = watch.tunnels
        self._device = watch.tunnels.device_of(self._kernel)
        self._fetched_astray: dict[str, Hashable] = {}  # the network state when a client routed elsewhere was fetched
        store: Any = self.engine.store
        self._fetch, store.fetch = store.fetch, self._watched_fetch

    @property
    def is_drained(self) -> bool:
        return self.process.is_drained

    @property
    def takes_clients(self) -> bool:
        return not self.is_drained and self.engine.health.takes_clients()

    def violation(self, check: str, what: str) -> None:
        self._world.violation(check, f"{self.process.name} {what}, at {self._world.scheduler.now}")

    @abstractmethod
    def judge_fetch(self, session_id: str) -> None:
        """Report a violation if the mode does not allow this gateway to fetch the client now."""

    @abstractmethod
    def due_clients(self) -> Iterable[str]:
        """Return the clients that this gateway must fetch now if another gateway serves them."""

    def note_fetched(self, session_id: str) -> None:
        """Record a successful fetch."""

    async def carry(self, session: Session, entry: bytes) -> None:
        await super().carry(session, entry)
        remote = (session.binding or NOWHERE).remote
        self._tunnels.carry(self._device, session.session_id, entry, None if remote == NOWHERE.remote else remote)

    async def release(self, session_id: str) -> None:
        entry = self._kernel.peers.get(session_id)
        is_wanted = entry is not None and entry == self.clients.get(session_id) and self.node.owns(session_id)
        if self._world.plan.is_calm and is_wanted and not self.process.is_stopping and not self._kernel.has_hung:
            self.violation("needless_end", f"releases {session_id}, which it still owns")
        await super().release(session_id)
        if entry is not None:
            self._tunnels.release(self._device, entry)

    async def _watched_fetch(self, session_id: str, binding: Binding) -> None:
        self.judge_fetch(session_id)
        chosen, network = self._watch.choice_for(self.clients[session_id])
        await self._fetch(session_id, binding)
        self.note_fetched(session_id)
        if chosen != self.process.node_id:
            if self._fetched_astray.get(session_id) == network:
                self.violation("back_and_forth", f"has fetched {session_id} again, although it belongs at {chosen}")
            self._fetched_astray[session_id] = network


class ModeWatch(ABC):
    """Runs the network of one mode and checks its gateways until the run ends."""

    def __init__(self, world: World, route: Route) -> None:
        self.world = world
        self.tunnels = Tunnels(world, route)
        self._troubled: set[str] = set()  # nodes that have had a disk fault
        self._due_since: dict[tuple[str, str], int] = {}  # by process and session
        world.make_gateway = self.make_gateway
        world.later(POLL_NS, self._poll)

    @abstractmethod
    def make_gateway(self, process: Process) -> FetchingGateway:
        """Return the gateway for a new process."""

    @abstractmethod
    def choice_for(self, entry: bytes) -> tuple[str | None, Hashable]:
        """Return the node where this client currently belongs, and a token that changes whenever that may change."""

    @abstractmethod
    def judge(self, event: dict[str, Any]) -> None:
        """Check a session's audit event against the rules of the mode."""

    def can_reach(self, node_id: str) -> bool:
        """Whether the network delivers packets to this node, or can be made to."""
        return True

    def explains_move(self, event: dict[str, Any]) -> bool:
        """Whether the mode justifies this unrequested handover by a healthy gateway."""
        return False

    def _poll(self) -> None:
        world = self.world
        running = [process for process in world.serving() if process.is_serving]
        is_steady = len(running) == len(world.machine_list) and all(process.has_lease for process in running)
        is_steady &= not world.cut_off()  # Leases briefly survive an outage, but no fetch can commit.
        self._troubled.update(machine.node_id for machine in world.machine_list if machine.disk.has_had_trouble)
        previous, self._due_since = self._due_since, {}
        for process in running:
            assert isinstance(process.served, FetchingGateway)
            self._judge_health(process.served)
            if world.plan.is_calm and is_steady and not any(kernel.has_hung for kernel in world.kernels.all):
                process.loop.run(self._judge_delays, process.served, previous)
        if not world.is_ending:
            world.later(POLL_NS, self._poll)

    def _judge_health(self, gateway: FetchingGateway) -> None:
        trouble = gateway.engine.health.trouble
        troubled = self._troubled | self.world.kernels.troubled | self.world.kernels.met_silence
        if trouble is not None and gateway.process.node_id not in troubled:
            gateway.violation(
                "unhealthy", f'reports "{trouble.why}", although neither its kernel nor its disk has failed'
            )

    def _judge_delays(self, gateway: FetchingGateway, due_since: dict[tuple[str, str], int]) -> None:
        process, now = gateway.process, self.world.scheduler.now
        others = [kernel for kernel in self.world.kernels.all if kernel is not process.machine.kernel]
        for session_id in gateway.due_clients() if gateway.takes_clients else ():
            if any(session_id in kernel.peers for kernel in others):
                key = process.name, session_id
                self._due_since[key] = since = due_since.get(key, now)
                if now > since + FETCH_MAX_NS:
                    gateway.violation("not_fetched", f"has failed to fetch {session_id} since {since}")
