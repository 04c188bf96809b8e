"""Records what only a node sees of a call of `end`: which life it finds, and whom it asks. See `checkers/ends.py`."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.patching import patched
from raftstore.core.hand_over_messages import HandOverRequest
from raftstore.node.handles.ending import End
from raftstore.ownership import TERMINATED, SessionRecord


def ends_recorded(world: World) -> AbstractContextManager[None]:
    """Add those facts to the event of each call. Each call has its own reason, which leads there."""
    read = End._read

    async def read_and_record(self: End, left_ms: int) -> SessionRecord | None:
        record = await read(self, left_ms)
        calls = (event["value"] for event in reversed(world.history) if event["f"] == "host_call")
        call = next(call for call in calls if call.get("ends_with") == self._reason)
        if call["read"] is None:
            call["cluster"] = self._runtime.core.raft.cluster_id
            call["read"] = 0 if record is None else record.state_version
            call["was_living"] = record is not None and record.state != TERMINATED
            fetch: Any = self._fetch
            fetch._answer_to = partial(_ask, call["asked"], fetch._answer_to)
        return record

    return patched(End, "_read", read_and_record)


def _ask(asked: list[object], ask: Callable[..., Any], request: HandOverRequest, owner: str, left_ms: int) -> Any:
    asked.append([owner, request.deadline_ms, request.number])
    return ask(request, owner, left_ms)
