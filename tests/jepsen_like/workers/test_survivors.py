"""The command `workers` finds a handle that was live after `end` had returned."""

import pytest

from jepsen_like.checkers.verdict import LOOKED
from jepsen_like.workers.survivors import survivors


def event(time, kind, f, key="s0", **fields):
    return {"time": time, "type": kind, "f": f, "process": "a0", "key": key, "value": fields}


def opened(time, handle, life, is_live=True):
    return event(time, "ok", "arrival", handle=handle, life=life, seen=time - 1, is_live=is_live)


def last_live(time, live_at, handle="old", life=1):
    return event(time, "info", "last live", handle=handle, life=life, live_at=live_at)


def end(outcome="ok", key="s0", since=20, until=30):
    return event(since, "invoke", "end", key, call=since), event(until, outcome, "end", key, call=since)


CASES = {
    "it has ended before the return": ([*end(), last_live(26, 25)], 0),
    "it is live after the return": ([*end(), last_live(41, 40)], 1),
    "a save finds it live": ([*end(), event(41, "invoke", "save", handle="old", life=1, live_at=40)], 1),
    "it was paused between its check and the journal": ([*end(), last_live(41, 25)], 0),
    "the life gets another handle": ([*end(), opened(40, "new", life=1)], 1),
    "that handle is never live": ([*end(), opened(40, "new", life=1, is_live=False)], 0),
    "a later life gets a handle": ([*end(), opened(40, "new", life=2)], 0),
    "a life begins during the call": ([*end(), opened(25, "new", life=2), last_live(41, 40, "new", life=2)], 0),
    "the call has found a later life": ([opened(15, "new", life=2), *end(), last_live(41, 40)], 1),
    "only a get has shown the life": ([event(15, "ok", "get", life=2), *end(), opened(40, "new", life=2)], 1),
    "a second call excuses nothing": ([*end(), *end(since=21, until=50), last_live(41, 40)], 1),
    "the call was refused": ([*end("fail"), last_live(41, 40)], 0),
    "its outcome is unknown": ([*end("info"), last_live(41, 40)], 0),
    "it was for another session": ([*end(key="s1"), last_live(41, 40)], 0),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_handle_that_was_certainly_live_after_the_end_of_its_life_survives(case):
    events, count = CASES[case]
    history = sorted([opened(10, "old", life=1), *events], key=lambda one: one["time"])
    assert len(list(filter(None, survivors(history)))) == count


def test_only_the_handles_of_an_ended_life_are_compared():
    assert list(survivors([opened(10, "old", life=1), *end(), opened(40, "new", life=2)])) == [LOOKED]
