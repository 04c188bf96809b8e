"""Records what only a node sees of a call of `end`: the life that it has found. `checkers/ends.py` explains it."""

from __future__ import annotations

from contextlib import AbstractContextManager

from jepsen_like.sim.defects import patched
from jepsen_like.sim.world import World
from raftstore.store.node.host.ending import End
from raftstore.store.ownership import TERMINATED, SessionRecord


def first_reads_recorded(world: World) -> AbstractContextManager[None]:
    """Add the result of each call's first read to its event. Each call has its own reason, which leads there."""
    read = End._read

    async def read_and_record(self: End, left_ms: int) -> SessionRecord | None:
        record = await read(self, left_ms)
        calls = (event["value"] for event in reversed(world.history) if event["f"] == "host_call")
        call = next(call for call in calls if call.get("ends_with") == self._reason)
        if call["read"] is None:
            call["cluster"] = self._runtime.core.raft.cluster_id
            call["read"] = 0 if record is None else record.state_version
            call["was_living"] = record is not None and record.state != TERMINATED
        return record

    return patched(End, "_read", read_and_record)
