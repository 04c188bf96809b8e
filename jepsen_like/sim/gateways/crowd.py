"""The clients of a calm run with `Gateway`. There may be hundreds, all added at the start."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import batched
from random import Random

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.clients import AGAIN_S, Clients
from jepsen_like.sim.gateways.modes import ModeWatch
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.errors import RaftstoreError
from raftstore.gateway import Gateway

ARRIVE_MS = 2_000
CHANGES_AT_ONCE = 32
STEADY = 0.7  # the share of scripts that pause between two removals


class SimCrowd(Clients):
    """The clients, and the scripts that add and remove many of them."""

    def __init__(self, world: World, mode: ModeWatch | None) -> None:
        super().__init__(world, mode)
        world.kernels.never = "", b""
        self._added = 0
        world.later(ARRIVE_MS * MS, self.add, world.plan.clients)

    def add(self, count: int) -> None:
        """Add `count` new clients to the table."""
        numbers = range(self._added, self._added + count)
        self._added += count
        entries = [(f"{Gateway.prefix}c{i}", self._entry(b"10.1.%d.%d" % divmod(i, 256))) for i in numbers]
        self._begin([dict(some) for some in batched(entries, CHANGES_AT_ONCE, strict=False)], 0)

    def remove(self, rng: Random) -> str:
        """Remove most clients as fast as possible, or most of one gateway's so that it is always releasing one."""
        served = [sorted(kernel.peers) for kernel in self.world.kernels.all]
        clients, pause_s = [name for names in served for name in names], 0.0
        if rng.random() < STEADY:
            clients, pause_s = max(served, key=len), self.world.plan.change_ms / 2_000
        names = rng.sample(clients, len(clients) * 3 // 4)
        self._begin([{Gateway.prefix + name: None} for name in names], pause_s)
        return f"{len(names)} clients, {pause_s:.3f} s apart"

    def _begin(self, changes: Sequence[Mapping[str, bytes | None]], pause_s: float) -> None:
        able = [process for process in self.world.serving() if process.machine.disk.reported_free is None]
        if able:
            process = self._rng.choice(able)
            self.begun += len(changes)
            process.loop.run(process.loop.create_task, self._change(process, changes, pause_s))

    async def _change(self, process: Process, changes: Sequence[Mapping[str, bytes | None]], pause_s: float) -> None:
        node = process.node
        for change in changes:
            while not self.world.is_ending:
                with suppress(RaftstoreError):
                    await node.change_table(node.table().version, change)
                    break
                await asyncio.sleep(AGAIN_S)
            await asyncio.sleep(pause_s)
