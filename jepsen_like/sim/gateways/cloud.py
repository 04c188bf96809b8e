"""A cloud that routes the virtual IP to one machine, and moves it when a gateway requests that.

A request cannot be recalled once it has left the machine. It takes effect even if its gateway has since cancelled it,
received an error, been paused or died.
"""

import asyncio
from random import Random

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.tunnels import Client
from jepsen_like.sim.machine.virtual_time import MS

USUAL_MS = (1, 200, 2_000)  # the longest a move takes, in three kinds of cloud; the first models ARP
TROUBLES = (0.0, 0.1, 0.4)  # probability that a request fails or hangs, in three kinds of cloud
HANGS = 0.25  # the share of those that hang
HANG_POLL_S = 0.25
LATE = 0.5  # the share of those that still take effect
LATE_MAX_MS = 10_000


class Cloud:
    """Tracks which machine the virtual IP is routed to."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = Random(f"cloud:{world.plan.seed}")
        self._usual_ms = self._rng.choice(USUAL_MS)
        self._troubles = 0.0 if world.plan.is_calm else self._rng.choice(TROUBLES)
        self.at: str | None = None
        self.refused: set[str] = set()  # the nodes whose requests currently all fail

    def route(self, _client: Client) -> str | None:
        return self.at

    def move(self, node_id: str) -> None:
        """Apply a request from this node."""
        if node_id != self.at:
            self.at = node_id
            self._world.record("observer", "info", "address", node=node_id)

    async def request(self, node_id: str) -> None:
        """Return once the virtual IP is routed to this node. May fail, or hang until all faults are healed."""
        world, rng = self._world, self._rng
        takes_ms = rng.uniform(self._usual_ms / 2, self._usual_ms)
        if node_id in self.refused:
            await asyncio.sleep(takes_ms / 10_000)
            raise OSError("the cloud refuses this machine")
        if world.is_ending or rng.random() >= self._troubles:
            world.later(int(takes_ms * 0.9 * MS), self.move, node_id)  # even if the machine's clock is fast
            await asyncio.sleep(takes_ms / 1_000)
            return
        if rng.random() < LATE:
            world.later(rng.randint(0, LATE_MAX_MS) * MS, self.move, node_id)
        hangs = rng.random() < HANGS
        await asyncio.sleep(takes_ms / 1_000)
        while hangs and not world.is_ending:  # noqa: ASYNC110 - the world has no events to wait for
            await asyncio.sleep(HANG_POLL_S)
        raise OSError("the cloud has not answered")
