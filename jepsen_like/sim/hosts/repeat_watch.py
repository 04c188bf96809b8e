"""Checks during the run that a node backs off when it repeats a failed `on_release` on its own."""

from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.node.handles.entries import HandleEntry

GAPS_MIN_MS = (10_000, 20_000, 40_000, 60_000)  # between the repeats for one handle, by the node's clock


class RepeatWatch:
    """Watches one process. A client's call may ask for the release at any time, so those do not count."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._repeats: dict[HandleEntry, list[int]] = {}
        registry: Any = process.node._runtime.registry
        self._index = registry.index
        self._repeat, registry.releases.repeat = registry.releases.repeat, self._checked_repeat

    def _checked_repeat(self, session_id: str) -> None:
        process = self._process
        earlier, now_ms = self._repeats.setdefault(self._index.unreleased[session_id], []), process.loop.clock() // MS
        if earlier and (gap_ms := now_ms - earlier[-1]) < GAPS_MIN_MS[: len(earlier)][-1]:
            what = f"{process.name} repeats on_release for {session_id} without backing off"
            process.world.violation("handles", f"{what}: repeat {len(earlier) + 1} comes after {gap_ms} ms")
        earlier.append(now_ms)
        self._repeat(session_id)
