"""Checks the answers that callers received against the history of the cluster."""

from collections import Counter
from typing import NamedTuple

from raftstore.core.proposals import Request
from raftstore.ownership.events import EVENT_NAMES, FIELDS
from tests.support.virtual_cluster import Caller, World


class Submission(NamedTuple):
    """An operation, and the caller that waits for its answer."""

    node_id: str
    incarnation: int
    request: Request
    caller: Caller
    deadline_ms: int


def judge(world: World, submissions: list[Submission]) -> None:
    """Compare the answers that callers got with the single history on which all nodes agree."""
    at = {name: FIELDS.index(name) for name in FIELDS}
    history = [world.history[number] for number in sorted(world.history)]
    assert [e[at["number"]] for e in history] == list(range(1, len(history) + 1))
    by_op = {}
    versions: Counter[str] = Counter()
    for event in history:
        op_id = (event[at["node"]], event[at["incarnation"]], event[at["seq"]])
        name, session_id = EVENT_NAMES[event[at["event"]]], event[at["session_id"]]
        if name == "Refused":
            # A repeated operation that was answered before is refused, so only the first event counts.
            by_op.setdefault(op_id, event)
            continue
        if session_id is not None:
            versions[session_id] += 1
            assert event[at["state_version"]] == versions[session_id], f"{session_id} skipped a version: {event}"
            assert op_id not in by_op or name in ("Expired", "Terminated", "Thawed", "Detached"), f"twice: {event}"
        by_op[op_id] = event
    for item in submissions:
        event = by_op.get((item.node_id, item.incarnation, item.caller.seq))
        judge_one(item, None if event is None else (EVENT_NAMES[event[at["event"]]], event, at))


def judge_one(item: Submission, found: tuple[str, tuple[object, ...], dict[str, int]] | None) -> None:
    answer = item.caller.answer
    if item.caller.refused is not None:
        assert item.caller.seq == 0  # The operation never got a number, so it cannot be in the history.
    elif answer is None:
        pass  # The process died before it could answer.
    elif not answer.decided:
        if found is not None and found[0] != "Refused":
            assert found[1][found[2]["at_ms"]] <= item.deadline_ms, f"revived after its deadline: {found}"
    elif answer.reason is None:
        assert found is not None and found[0] != "Refused", f"acknowledged and not in the trail: {item}"
    elif answer.log_index:
        assert found is not None and found[0] == "Refused", f"rejected, but the trail says {found}: {item}"
    else:
        assert found is None or found[0] == "Refused", f"told that it never happens, but: {found}"
