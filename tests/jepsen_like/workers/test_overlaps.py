"""The command `workers` finds two live handles of one session."""

import pytest

from jepsen_like.checkers.verdict import LOOKED
from jepsen_like.workers.overlaps import overlaps


def opened(time, handle, key="s0", is_live=True, seen=None):
    fields = {"handle": handle, "is_live": is_live, "seen": seen or time - 1}
    return {"time": time, "type": "ok", "f": "reconnect", "key": key, "value": fields}


def saves(time, handle, live_at, key="s0"):
    return {"time": time, "type": "invoke", "f": "save", "key": key, "value": {"handle": handle, "live_at": live_at}}


CASES = {
    "the next handle follows": ([saves(21, "old", 20), opened(30, "new")], 0),
    "the old one is live afterwards": ([opened(30, "new"), saves(41, "old", 40)], 1),
    "the old one is live around the whole next one": (
        [opened(30, "new"), saves(36, "new", 35), saves(41, "old", 40)],
        1,
    ),
    "it was paused between its check and the journal": ([opened(30, "new"), saves(41, "old", 20)], 0),
    "it has ended before its save": ([opened(30, "new"), saves(41, "old", None)], 0),
    "the other handle was never live": ([opened(30, "new", is_live=False), saves(41, "old", 40)], 0),
    "the other handle has another session": ([opened(30, "new", key="s1"), saves(41, "old", 40)], 0),
}


@pytest.mark.parametrize("case", CASES)
def test_only_handles_that_were_certainly_live_together_overlap(case):
    events, count = CASES[case]
    assert len(list(filter(None, overlaps([opened(10, "old"), *events])))) == count


def test_a_new_handle_that_is_journaled_late_does_not_overlap_its_successor():
    assert list(overlaps([opened(10, "new"), opened(20, "paused", seen=5), saves(31, "new", 30)])) == [LOOKED]


def test_a_sessions_only_handle_is_compared_with_nothing():
    assert list(overlaps([opened(10, "only"), saves(21, "only", 20)])) == []
