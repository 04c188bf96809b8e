"""The timers of many sessions share one timer of the event loop."""

import asyncio

from raftstore.node.handles.session_timers import SessionTimers
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until

CLOCK = SystemClock()


def in_s(seconds):
    return CLOCK.now_ns() + seconds * 1_000_000_000


async def test_each_timer_fires_when_it_is_due():
    fired = {}
    timers = SessionTimers(CLOCK, lambda session_id: fired.setdefault(session_id, CLOCK.now_ns()))
    due = {"late": in_s(3), "early": in_s(1)}
    for session_id, due_ns in due.items():
        timers.set(session_id, due_ns)
    await until(lambda: len(fired) == 2)
    assert due["early"] <= fired["early"] < due["late"] <= fired["late"]


async def test_only_the_last_timer_of_a_session_counts():
    fired = []
    timers = SessionTimers(CLOCK, fired.append)
    for session_id, seconds in (("a", 3), ("b", 4), ("postponed", 1), ("cancelled", 2), ("postponed", 5)):
        timers.set(session_id, in_s(seconds))
    timers.cancel("cancelled")
    await until(lambda: "postponed" in fired)
    assert fired == ["a", "b", "postponed"]


async def test_cancelled_timers_do_not_pile_up():
    timers = SessionTimers(CLOCK, print)
    timers.set("first", in_s(100))
    for number in range(100):
        timers.set("renewed", in_s(200 + number))
    assert len(timers._heap) <= 4


async def test_a_failing_callback_stops_no_other_timer():
    fired, problems = [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: problems.append(context["exception"]))
    timers = SessionTimers(CLOCK, lambda session_id: fired.append(int(session_id)))
    timers.set("no number", in_s(-2))
    timers.set("7", in_s(-1))
    await until(lambda: fired)
    assert [type(problem) for problem in problems] == [ValueError]
