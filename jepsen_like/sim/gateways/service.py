"""Continuously checks that each client is served within a time limit, provided that some gateway could serve it.

The guarantee holds while a majority can commit, takeover is automatic, and all gateways have gates. The time is
measured from the last fault or repair. A gateway could serve a client if its machine is running, receives packets and
forwards them, and it either has the client in its kernel or has working programs. What the gateways themselves believe
is irrelevant.

Two more rules ensure that health checks do no harm when they cannot help:

- No client is handed over to a gateway that has exactly the same ailments as its owner.
- A gateway whose data path is merely busy considers itself healthy.
"""

from collections.abc import Sequence

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.modes import ModeWatch
from jepsen_like.sim.gateways.tunnels import Habit, clients_in
from jepsen_like.sim.machine.kernel import STOPS_FORWARDING, STOPS_PACKETS, Ailment, Kernel, address_of
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.config.tables import BALANCED, FLOATING, SHARED
from raftstore.gateway import Gateway
from raftstore.gateway.api import engine_of
from raftstore.ownership.events import Event, event_as_dict

POLL_NS = 500 * MS
# A check may take 5 s, a gateway must keep its fitness for 10 s, and a lease must expire. If the network chooses the
# gateway, a client may take 20 s to initiate a handshake, and a late request may divert the virtual IP for 30 s.
BOUNDS_MS = {SHARED: 25_000, BALANCED: 45_000, FLOATING: 55_000}
HEARD_MS = 30_000  # Clients stay this much longer at a gateway if only a probe reports it as unreachable.


class Service:
    """Polls the clients' service until the run ends."""

    def __init__(self, world: World, mode: ModeWatch | None) -> None:
        self._world = world
        self._mode = mode
        closes_port = any(fault.kind == "closed_port" for fault in world.plan.faults)
        self._bound_ns = (BOUNDS_MS[world.plan.mode] + (HEARD_MS if closes_port else 0)) * MS
        self._unserved_since: dict[bytes, int] = {}  # by entry
        self._events_seen = 0
        world.on_events.append(self._judge_hand_overs)
        world.later(POLL_NS, self._poll)

    def _poll(self) -> None:
        world = self._world
        if world.is_ending:
            return
        news, self._events_seen = world.history[self._events_seen :], len(world.history)
        previous, self._unserved_since = self._unserved_since, {}
        if self._is_promised() and not any(event["process"] == "nemesis" for event in news):
            self._judge_clients(previous)
        for process in world.serving():
            self._judge_busy(process)
        world.later(POLL_NS, self._poll)

    def _is_promised(self) -> bool:
        world = self._world
        if world.plan.takeover != "auto" or world.kernels.without_gate:
            return False
        if world.plan.is_calm:
            running = [m for m in world.machine_list if m.process is not None and m.node_id not in world.cut_off()]
            return len(running) > len(world.machine_list) // 2
        # With all faults enabled, only leases show that the nodes can commit. A single change may hang indefinitely.
        leased = [process for process in world.serving() if process.has_lease and not process.is_drained]
        is_hanging = any(kernel.is_hanging for kernel in world.kernels.all)
        return len(leased) == len(world.machine_list) and not is_hanging

    def _judge_clients(self, unserved_since: dict[bytes, int]) -> None:
        world, now = self._world, self._world.scheduler.now
        running = [process for process in world.serving() if not process.is_drained]
        tables = [process.core.replica.machine.table for process in running]
        clients = clients_in(max(tables, key=lambda table: table.version)) if tables else {}
        for session_id, entry in clients.items():
            if self._is_served(session_id, entry):
                continue
            able = [p.node_id for p in running if self._could_serve(p.machine.kernel, session_id, entry)]
            if able:
                self._unserved_since[entry] = since = unserved_since.get(entry, now)
                if now > since + self._bound_ns:
                    world.violation(
                        "unserved", f"{session_id} is unserved from {since} to {now}, but {able} could serve it"
                    )

    def _is_served(self, session_id: str, entry: bytes) -> bool:
        if self._mode is None:
            return any(kernel.forwards and kernel.peers.get(session_id) == entry for kernel in self._world.kernels.all)
        client = self._mode.tunnels.clients.get(entry)
        return client is None or client.habit is Habit.IS_OFF or self._mode.tunnels.is_served(client)

    def _could_serve(self, kernel: Kernel, session_id: str, entry: bytes) -> bool:
        if kernel.ailments & (STOPS_PACKETS | STOPS_FORWARDING) or kernel.refuses(address_of(entry)):
            return False
        if self._mode is not None and not self._mode.can_reach(kernel.node_id):
            return False
        if kernel.can_change:
            return True
        # A new process cannot find out what such a kernel contains, or make the network choose it.
        client = None if self._mode is None else self._mode.tunnels.clients.get(entry)
        is_chosen = self._mode is None or (client is not None and self._mode.tunnels.route(client) == kernel.node_id)
        return is_chosen and kernel.peers.get(session_id) == entry and not kernel.was_left_ailing

    def _judge_hand_overs(self, process: Process, events: Sequence[Event]) -> None:
        world = self._world
        for event in map(event_as_dict, events if world.plan.has_ailments and not world.is_ending else ()):
            if event["event"] != "Frozen" or event["asked_by"] is not None or event["reason"] == "DRAIN":
                continue
            owner, target = world.machines[event["owner"]], world.machines[event["detail"]]
            is_alike = owner.kernel.ever_ailed == target.kernel.ever_ailed == target.kernel.ailments
            if is_alike and Ailment.FALSE_ALARM in owner.kernel.ailments and process.node_id == owner.node_id:
                what = f"{owner.node_id} hands {event['session_id']} over at {world.scheduler.now}"
                world.violation("needless_move", f"{what}, but {target.node_id} has the same ailments")

    def _judge_busy(self, process: Process) -> None:
        machine = process.machine
        if machine.kernel.ever_ailed == {Ailment.BUSY} and isinstance(process.served, Gateway):
            trouble = engine_of(process.served).health.trouble
            if trouble is not None and not trouble.can_change:
                self._world.violation("unhealthy", f'{process.name} reports "{trouble.why}", but it makes progress')
