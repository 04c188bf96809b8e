"""The scenes of calm runs: routine work and minor faults, which must not break any other client's tunnel."""

from collections.abc import Callable
from itertools import permutations
from random import Random

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.machine import SHORT_BYTES
from jepsen_like.sim.faults.members import MemberFaults
from jepsen_like.sim.gateways.clients import Clients
from jepsen_like.sim.gateways.crowd import SimCrowd
from jepsen_like.sim.gateways.modes import ModeWatch
from jepsen_like.sim.gateways.visitors import Visitors
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.members import ClusterMap
from raftstore.ownership.events import Event, event_as_dict
from raftstore.types import Reason

NEWCOMERS = 12
HASTY: dict[str, int | str] = {
    "timing.election_timeout_min_ms": 20,
    "timing.election_timeout_max_ms": 40,
    "timing.heartbeat_interval_ms": 5,
}
HASTY_MS = 2_000  # the delay before the operator restores the previous values
RETURNING = 8  # how many clients return late
LEFT_MS = (1_500, 3_000)  # the remaining TTL of their sessions at that point
KNOCK_EVERY_MS = 300
STRANDED = 5
DRAIN_MAX_MS = 60_000
TWO_DRAINS = 0.7  # probability that a second drain follows the first
UNDONE_WITHIN_MS = 500


class GatewayFaults(MemberFaults):
    """What happens to gateways in calm runs."""

    @property
    def _clients(self) -> SimCrowd | Visitors:
        assert isinstance(self.rivals.load, SimCrowd | Visitors)
        return self.rivals.load

    @property
    def _visitors(self) -> Visitors:
        assert isinstance(self.rivals.load, Visitors)
        return self.rivals.load

    @property
    def _mode(self) -> ModeWatch | None:
        return self.rivals.load.mode if isinstance(self.rivals.load, Clients) else None

    def _busiest(self) -> list[Process]:
        """Return the running gateways, sorted by descending number of clients."""
        return sorted(self.world.serving(), key=lambda process: -len(process.machine.kernel.peers))

    def _is_one_short(self) -> bool:
        return any(machine.disk.reported_free is not None for machine in self.world.machine_list)

    def _residents_at(self, machine: SimMachine, most: int | None = None) -> list[str]:
        return [name for name in machine.kernel.peers if name in self._visitors.residents][:most]

    def _removals(self, rng: Random, target: SimMachine) -> str | None:
        """Most clients are removed."""
        return self._clients.remove(rng)

    def _outage(self, rng: Random, target: SimMachine) -> str | None:
        """All nodes are isolated from each other for slightly longer than a lease."""
        lasts_ms = self.world.plan.acting_lease_ms + rng.randint(100, 1_000)
        for process in self.world.serving() if self.world.plan.has_hooks else ():
            self.world.later(lasts_ms * MS, self._judge_outage, process, self._settled_at(process))
        return self._cut(rng, "outage", target, list(permutations(self.world.node_ids, 2)), lasts_ms)

    def _settled_at(self, process: Process) -> list[str]:
        """Return the residents behind this process's gate that have no reason to leave."""
        machine, record = process.machine, process.core.replica.machine.nodes.get(process.node_id)
        if not machine.kernel.has_gate or machine.disk.has_had_trouble or record is None or record.draining:
            return []
        return [name for name in self._residents_at(machine) if process.node.owns(name)]

    def _judge_outage(self, process: Process, settled: list[str]) -> None:
        """Check that the VPN kept its clients. The gate is closed, and no takeover was possible during the outage."""
        dropped = [name for name in settled if name not in process.machine.kernel.peers]
        if dropped and process in self.world.serving():
            self.world.violation("needless_end", f"{process.name} has disconnected {dropped[:5]} in a short outage")

    def _short_for_good(self, rng: Random, target: SimMachine) -> str | None:
        """One disk stays low on space until the end of the run, and new clients arrive."""
        target.disk.reported_free = SHORT_BYTES
        self.world.later(2_000 * MS, self._clients.add, NEWCOMERS)
        return "until the end"

    def _stray(self, rng: Random, target: SimMachine) -> str | None:
        """An unrelated entry is written among the gateway reports, and new clients arrive."""
        process = self.rivals.load.any_node(rng)
        if process is None:
            return None
        node = process.node
        self.world.steer(process, lambda: node.change_table(node.table().version, {"gateway/dns": b"10.0.0.53"}))
        self.world.later(1_000 * MS, self._clients.add, NEWCOMERS)
        return f"at {process.node_id}"

    def _haste(self, rng: Random, target: SimMachine) -> str | None:
        """An operator sets election timeouts shorter than a round trip, and soon tries to revert them."""
        usual: dict[str, int | str] = {key: self.world.plan.timing[key.removeprefix("timing.")] for key in HASTY}

        def taken_back(now: ClusterMap) -> ClusterMap | None:
            return None if usual.items() <= dict(now.settings).items() else now.with_settings(usual)

        self._ask(rng, lambda now: now.with_settings(HASTY), tries=0)
        self.world.later(HASTY_MS * MS, self._ask, rng, taken_back)
        return "20 to 40 ms"

    # --- drains ----------------------------------------------------------------------------------------------
    def _drains(self, rng: Random, target: SimMachine) -> str | None:
        """Drain the busiest gateway, and often a second one just as the first clients arrive there."""
        if not self._busiest():
            return None
        first, *others = self._busiest()
        self._begin_drain(rng, first)
        if not others or self._is_one_short() or rng.random() > TWO_DRAINS:  # One healthy gateway must remain.
            return first.node_id

        def drain_next(process: Process, events: list[Event]) -> None:
            if process is first and any(
                event_as_dict(event)["event"] in ("Frozen", "OwnerChanged") for event in events
            ):
                self.world.on_events.remove(drain_next)
                self.world.later(rng.randint(0, self.world.plan.latency_us) * 1_000, self._begin_drain, rng, others[0])

        self.world.on_events.append(drain_next)
        return f"{first.node_id} and {others[0].node_id}"

    def _begin_drain(self, rng: Random, process: Process) -> None:
        """Drain a gateway, and restart it one second later."""
        if process not in self.world.serving() or self.world.is_ending:
            return

        def restart(_is_done: bool) -> None:
            self.world.later(1_000 * MS, self._over, number, "drains", process.machine)

        number = self._order_drain(rng, process, restart)

    async def _judged_drain(self, process: Process) -> None:
        """Drain a gateway. It must report any remaining clients, and none may remain because releases were queued."""
        held = list(process.core.owned.held())
        report = await self.drains.drain(process)
        machine = process.core.replica.machine
        if machine.nodes[process.node_id].draining:
            stayed = machine.tally.owned.get(process.node_id, 0)
        else:  # The drain was undone, so other sessions may have arrived since.
            stayed = sum(process.node.owns(session_id, epoch) for session_id, epoch in held)
        if stayed and not report["failed"] and not report["remaining"]:
            self.world.violation("drain", f"{process.name} reports {report}, but still owns {stayed} sessions")
        if report["failed"] and Reason.NOT_RELEASED in (report["last_problem"] or ""):
            self.world.violation("drain", f"{process.name} reports {report}, although no release has failed")

    def _undone_drain(self, rng: Random, target: SimMachine) -> str | None:
        """The busiest gateway is drained, and the operator undoes the drain while the clients are leaving."""
        for process in self._busiest()[:1]:
            number = self._order_drain(rng, process, lambda _is_done: None)
            self.world.later(rng.randint(1, UNDONE_WITHIN_MS) * MS, self._undrain, number, process)
            return process.node_id
        return None

    def _hasty_drain(self, rng: Random, target: SimMachine) -> str | None:
        """One gateway is drained, the second restarted, and the third drained before the second can serve again."""
        if len(self._busiest()) != len(self.world.machine_list):
            return None
        working, restarted, drained = self._busiest()

        def restart(_is_done: bool) -> None:
            if not self.world.is_ending:
                self.world.on_events.append(drain_last)
                self.world.stop_gracefully(restarted.machine, drain=False)

        def drain_last(process: Process, events: list[Event]) -> None:
            joined = (event["node"] for event in map(event_as_dict, events) if event["event"] == "NodeJoined")
            if process is working and restarted.node_id in joined:
                self.world.on_events.remove(drain_last)
                self.world.later(0, self._drain_and_undo, rng, working)
                self.world.later(UNDONE_WITHIN_MS * MS, self._undrain, number, drained)

        number = self._order_drain(rng, drained, restart)
        return f"{drained.node_id}, then {working.node_id}"

    def _drain_and_undo(self, rng: Random, process: Process) -> None:
        if process in self.world.serving() and not self.world.is_ending:
            number = self._order_drain(rng, process, lambda _is_done: self._undrain(number, process))

    def _order_drain(self, rng: Random, process: Process, then: Callable[[bool], None]) -> int:
        """Drain a gateway and return the fault's number. The fault ends with a restart unless the drain is undone."""
        self._until(rng, "drains", process.machine, lambda: self._restart_drained(process.machine), DRAIN_MAX_MS)
        self.world.steer(process, lambda: self._judged_drain(process), then)
        return self._count

    # --- with hooks ------------------------------------------------------------------------------------------
    def _late_return(self, rng: Random, target: SimMachine) -> str | None:
        """Some clients disconnect, and return shortly before their sessions expire."""
        for process in self._busiest()[:1]:
            machine = process.core.replica.machine
            for name in self._residents_at(process.machine, RETURNING):
                if (record := machine.sessions.get(name)) is not None:
                    del self._visitors.residents[name]
                    self._visitors.operate(process, "detach", name)
                    away_ms = record.expires_at_ms - machine.clock_ms - rng.randint(*LEFT_MS)
                    self.world.later(max(0, away_ms) * MS, self._connect, [process.node_id], name, rng)
        return f"up to {RETURNING} clients"

    def _vanishing(self, rng: Random, target: SimMachine) -> str | None:
        """Some clients leave without a word, and return just when their gateway has noticed that."""
        for process in self._busiest()[:1]:
            for name in self._residents_at(process.machine, RETURNING):
                self._visitors.vanish(process, name, rng)
        return f"up to {RETURNING} clients"

    def _connect(self, node_ids: list[str], name: str, rng: Random) -> None:
        process = self.world.running(rng.choice(node_ids))
        if process is not None:
            self._visitors.connect(process, name, rng)

    def _abandon(self, rng: Random, target: SimMachine) -> str | None:
        """The node without a gate dies before releasing sessions that an operator has terminated elsewhere.

        Meanwhile their clients try the other gateways, and a caller requests the failover of another session.
        """
        lost = self.world.machines[self.world.kernels.without_gate]
        other = self.world.running(rng.choice(self._others(lost)))
        names = self._residents_at(lost, 3)
        if other is None or not names:
            return None
        lease_ms = self.world.plan.timing["lease_ttl_ms"]
        for name in names[1:]:
            self._visitors.operate(other, "end", name)
        dies_ms = int(self.world.plan.change_ms * rng.uniform(0.5, 0.95))
        self.world.later(dies_ms * MS, self.world.kill, lost)
        for at_ms in range(dies_ms, dies_ms + 3 * lease_ms // 2, KNOCK_EVERY_MS):
            self.world.later(at_ms * MS, self._connect, self._others(lost), rng.choice(names), rng)
        self.world.later((dies_ms + 4 * lease_ms // 3) * MS, self._fail_over, other, names[0])
        return self._until(rng, "abandon", lost, lambda: self.world.start(lost), dies_ms + 2 * lease_ms)

    def _fail_over(self, process: Process, name: str) -> None:
        if process in self.world.serving():
            self._visitors.operate(process, "failover", name)

    def _stranded(self, rng: Random, target: SimMachine) -> str | None:
        """A machine loses power while sessions are being moved to it. Automatic takeover is off."""
        if len(self._busiest()) < len(self.world.machine_list):
            return None
        owner, *_, lost = self._busiest()
        for name in self._residents_at(owner.machine, STRANDED):
            del self._visitors.residents[name]
            self._visitors.operate(owner, "migrate", name, lost.node_id)
        dies_ms = self.world.plan.change_ms // 2
        self.world.later(dies_ms * MS, lost.machine.lose_power, 1.0)
        down_ms = dies_ms + self.world.plan.sessions["freeze_timeout_ms"] + 2_000
        return self._until(rng, "stranded", lost.machine, lambda: self.world.start(lost.machine), down_ms)
