"""A load balancer that spreads clients over the gateways that pass its health check, or over all if none passes."""

from collections.abc import Callable
from hashlib import blake2b
from random import Random

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.tunnels import Client
from jepsen_like.sim.machine.virtual_time import MS

CHECK_EVERY_MS = (200, 1_000, 1_000, 5_000)  # four kinds of balancer; calm runs are too short for the last


class SimBalancer:
    """Polls the gateways until the run is over. Two consecutive equal results change a gateway's state."""

    def __init__(self, world: World, is_ready: Callable[[Process], bool]) -> None:
        self._world = world
        self._is_ready = is_ready
        kinds = CHECK_EVERY_MS[:-1] if world.plan.is_calm else CHECK_EVERY_MS
        self._check_every_ns = Random(f"balancer:{world.plan.seed}").choice(kinds) * MS
        self._answers: dict[str, bool] = {}
        self._is_healthy: dict[str, bool] = {}
        self._targets = world.node_ids
        self._salt = 0
        self._flows: dict[str, str] = {}  # by client endpoint
        self.changes = 0  # how many times flows may have been reassigned
        self.is_stuck = False  # whether it currently ignores its health checks
        self._check()

    def route(self, client: Client) -> str:
        """Return the client's target. As with ECMP, flows are not sticky: each goes to its first choice."""
        if client.place not in self._flows:
            self._flows[client.place] = max(self._targets, key=lambda node_id: self._hash(client.place, node_id))
        return self._flows[client.place]

    def _hash(self, place: str, node_id: str) -> bytes:
        return blake2b(f"{self._salt} {place} {node_id}".encode(), digest_size=8).digest()

    def rehash(self) -> None:
        """Redistribute all clients."""
        self._salt += 1
        self._forget_flows()

    def _forget_flows(self) -> None:
        self._flows.clear()
        self.changes += 1
        self._world.record("observer", "info", "targets", value=list(self._targets))

    def _check(self) -> None:
        world = self._world
        ready = [process.node_id for process in world.serving(also_stopping=True) if self._is_ready(process)]
        for node_id in world.node_ids:
            answer = node_id in ready
            if self._answers.get(node_id) == answer:
                self._is_healthy[node_id] = answer
            self._answers[node_id] = answer
        targets = tuple(node_id for node_id in world.node_ids if self._is_healthy.get(node_id)) or world.node_ids
        if targets != self._targets and not self.is_stuck:
            self._targets = targets
            self._forget_flows()
        if not world.is_over:
            world.later(self._check_every_ns, self._check)
