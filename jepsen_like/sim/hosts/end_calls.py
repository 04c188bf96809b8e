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
    note_first_read = End._note_first_read

    def record_first_read(self: End, record: SessionRecord | None) -> None:
        call = _event_of(world, self)
        if call["read"] is None:
            call["cluster"] = self.runtime.core.raft.cluster_id
            call["read"] = 0 if record is None else record.state_version
            call["was_living"] = record is not None and record.state != TERMINATED
            fetch: Any = self.fetch
            fetch.wait = partial(_ask, call["asked"], fetch.wait)
        note_first_read(self, record)

    return patched(End, "_note_first_read", record_first_read)


def _event_of(world: World, end: End) -> Any:
    calls = (event["value"] for event in reversed(world.history) if event["f"] == "host_call")
    return next(call for call in calls if call.get("ends_with") == end._reason)


def _ask(asked: list[object], wait: Callable[..., None], owner: str, request: HandOverRequest, *more: Any) -> None:
    asked.append([owner, request.deadline_ms, request.number])
    wait(owner, request, *more)
