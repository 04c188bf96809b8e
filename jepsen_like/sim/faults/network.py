"""The lifecycle of a fault, and the network faults: partitions, delays and broken connections."""

from collections.abc import Callable, Sequence
from random import Random

from jepsen_like.sim.callers.rivals import Rivals
from jepsen_like.sim.cluster.process import SimMachine
from jepsen_like.sim.machine.network import Pair
from jepsen_like.sim.machine.virtual_time import MS


class FaultBase:
    """The base of all faults. It holds the world and schedules the end of each lasting fault."""

    def __init__(self, rivals: Rivals) -> None:
        self.rivals = rivals
        self.world = rivals.world
        self.done = 0
        self.ends: dict[int, Callable[[], None]] = {}
        self._count = 0
        self._is_contested = False  # whether the fault being started must outlast a lease

    def heal(self) -> None:
        """End all active faults now."""
        ends, self.ends = self.ends, {}
        for end in ends.values():
            end()

    def _until(
        self, rng: Random, kind: str, target: SimMachine, end: Callable[[], None], ms: float | None = None
    ) -> str:
        """Schedule the end of a fault after `ms`, or after a random time. Every fault also ends with the run."""
        self._count += 1
        number = self._count
        lasts_ms = self._duration(rng) if ms is None else ms
        self.ends[number] = end
        self.world.later(int(lasts_ms * MS), self._over, number, kind, target)
        return f"{lasts_ms:.0f} ms"

    def _over(self, number: int, kind: str, target: SimMachine) -> None:
        """End this fault now, unless it has already ended."""
        end = self.ends.pop(number, None)
        if end is not None:
            end()
            self.world.note_reach()
            value = {"kind": kind, "detail": "", "nodes": [target.node_id], "effective": True}
            self.world.record("nemesis", "info", "heal", value=value)

    def _down(self, rng: Random, kind: str, target: SimMachine) -> str:
        """Keep the machine down for a while."""
        return self._until(rng, kind, target, lambda: self.world.start(target))

    def _duration(self, rng: Random) -> float:
        """Choose how long a fault lasts: a moment, about an election, or longer than a lease."""
        timing = self.world.plan.timing
        if self._is_contested:
            return timing["lease_ttl_ms"] * rng.uniform(1.4, 2.5)
        typical = rng.choice((50, timing["election_timeout_max_ms"], *(3 * [2 * timing["lease_ttl_ms"]])))
        return typical * rng.uniform(0.6, 1.4)

    def _sleep(self, rng: Random, kind: str, target: SimMachine, what: str, ms: float) -> str | None:
        """Pause the target's process (`paused_until`) or only its event loop (`stalled_until`) for `ms`."""
        if target.process is None:
            return None
        life, scheduler = target.process.life, self.world.scheduler
        end = min(scheduler.now + int(ms * MS), self.world.plan.time_limit_ms * MS)
        setattr(life, what, max(end, getattr(life, what)))
        return self._until(rng, kind, target, lambda: None, ms)

    def _cut(
        self, rng: Random, kind: str, target: SimMachine, pairs: list[Pair], ms: float | None = None
    ) -> str | None:
        if not pairs:
            return None
        lasts = self._until(rng, kind, target, self.world.network.block(pairs), ms)
        return f"{len(pairs)} directed pairs for {lasts}"

    def _both_ways(self, ones: list[str], others: list[str]) -> list[Pair]:
        return [pair for one in ones for other in others if one != other for pair in ((one, other), (other, one))]

    def _others(self, target: SimMachine) -> list[str]:
        return [node for node in self.world.node_ids if node != target.node_id]


class NetworkFaults(FaultBase):
    """Network faults."""

    def _isolate(self, rng: Random, target: SimMachine) -> str | None:
        return self._cut(rng, "isolate", target, self._both_ways([target.node_id], self._others(target)))

    def _halves(self, rng: Random, target: SimMachine) -> str | None:
        nodes = list(self.world.node_ids)
        rng.shuffle(nodes)
        middle = len(nodes) // 2
        return self._cut(rng, "halves", target, self._both_ways(nodes[:middle], nodes[middle:]))

    def _one_way(self, rng: Random, target: SimMachine) -> str | None:
        others = self._others(target)
        chosen = others if rng.random() < 0.5 else [rng.choice(others)]
        out = rng.random() < 0.5
        pairs = [(target.node_id, other) if out else (other, target.node_id) for other in chosen]
        return self._cut(rng, "one_way", target, pairs)

    def _bridge(self, rng: Random, target: SimMachine) -> str | None:
        """Split the cluster into two halves, with one member that can reach both."""
        nodes = self._others(target)
        rng.shuffle(nodes)
        middle = len(nodes) // 2
        return self._cut(rng, "bridge", target, self._both_ways(nodes[:middle], nodes[middle:]))

    def _ring(self, rng: Random, target: SimMachine) -> str | None:
        """Every node can reach a majority, but no two nodes reach the same one."""
        nodes = list(self.world.node_ids)
        rng.shuffle(nodes)
        count = len(nodes)
        reach = count // 4 if count > 4 else 1
        pairs = []
        for i, one in enumerate(nodes):
            for j, other in enumerate(nodes):
                distance = min((i - j) % count, (j - i) % count)
                if distance > reach or (count == 3 and {i, j} == {0, 2}):
                    pairs.append((one, other))
        return self._cut(rng, "ring", target, [pair for pair in pairs if pair[0] != pair[1]])

    def _break(self, rng: Random, target: SimMachine) -> str | None:
        others = self._others(target)
        found = self.world.network.break_connections(target.node_id, rng.choice(others))
        return f"{found} connections"

    def _slow_net(self, rng: Random, target: SimMachine) -> str | None:
        network = self.world.network
        network.latency_ns = int(rng.uniform(5, 120) * MS)
        network.jitter_ns = int(rng.uniform(5, 150) * MS)

        return self._until(rng, "slow_net", target, network.at_usual_speed)

    def _slow_link(self, rng: Random, target: SimMachine) -> str | None:
        """Slow some links in one direction, so that a message from one term arrives in another."""
        nodes, slow = self.world.node_ids, self.world.network.slow_links
        longest_ms = 4 * self.world.plan.timing["election_timeout_min_ms"]
        chosen = [(one, other) for one in nodes for other in nodes if one != other and rng.random() < 0.3]
        for pair in chosen:
            slow[pair] = int(rng.uniform(30, longest_ms) * MS)
        if not chosen:
            return None

        def end() -> None:
            for pair in chosen:
                slow.pop(pair, None)

        return self._until(rng, "slow_link", target, end)

    def _gasp(self, rng: Random, target: SimMachine) -> str | None:
        """Block a node's incoming messages, deliver them in a burst, then block again. Its responses arrive late."""
        others = self._others(target)
        lease_ms = self.world.plan.timing["lease_ttl_ms"]
        deaf_ms = lease_ms * rng.uniform(0.3, 0.8)
        breath_ms = rng.uniform(20, 200)
        inbound = [(other, target.node_id) for other in others]

        heal = self.world.network.block(inbound)

        def over() -> None:
            heal()
            self.world.later(int(breath_ms * MS), self._hold_breath, rng, target)

        return f"deaf for {self._until(rng, 'gasp', target, over, deaf_ms)}, a breath of {breath_ms:.0f} ms"

    def _hold_breath(self, rng: Random, target: SimMachine) -> None:
        if not self.world.is_ending:
            lease_ms = self.world.plan.timing["lease_ttl_ms"]
            self._cut(rng, "gasp", target, self._both_ways([target.node_id], self._others(target)), 2 * lease_ms)
            self.world.note_reach()

    def _churn(self, rng: Random, target: SimMachine) -> str | None:
        """Break connections one after another. Requests are resent, although they may already have arrived."""
        nodes, breaks = self.world.node_ids, rng.randint(10, 40)
        for _ in range(breaks):
            self.world.later(rng.randint(0, 3_000) * MS, self._break_one, rng, nodes)
        return f"{breaks} connections"

    def _break_one(self, rng: Random, nodes: Sequence[str]) -> None:
        if not self.world.is_ending:
            one, other = rng.sample(nodes, 2)
            self.world.network.break_connections(one, other)

    def _loss(self, rng: Random, target: SimMachine) -> str | None:
        network = self.world.network
        network.loss = rng.choice((0.02, 0.1, 0.3))
        return self._until(rng, "loss", target, lambda: setattr(network, "loss", 0.0))

    def _bandwidth(self, rng: Random, target: SimMachine) -> str | None:
        network = self.world.network
        network.bytes_per_s = rng.choice((10_000, 60_000))
        return self._until(rng, "bandwidth", target, lambda: setattr(network, "bytes_per_s", 0))

    def _slow_peer(self, rng: Random, target: SimMachine) -> str | None:
        slow = self.world.network.slow
        slow[target.node_id] = int(rng.uniform(20, 400) * MS)
        return self._until(rng, "slow_peer", target, lambda: slow.pop(target.node_id, None))  # type: ignore[arg-type]

    def _late_hello(self, rng: Random, target: SimMachine) -> str | None:
        """Break connections while the network is slow, so that old and new ones coexist."""
        for other in self.world.node_ids:
            if other != target.node_id and rng.random() < 0.7:
                self.world.network.break_connections(target.node_id, other)
        return self._slow_net(rng, target)
