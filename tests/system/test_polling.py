"""When a polling loop makes its attempts."""

from types import SimpleNamespace

import pytest

from raftstore.system import polling
from raftstore.system.polling import Polling

# The timeout, and the times of the attempts at an interval of two seconds
SCHEDULES = [(0, [0]), (4, [0, 2, 4]), (5, [0, 2, 4, 6])]


@pytest.fixture
def clock(monkeypatch):
    """A clock that advances only while the module sleeps."""
    clock = SimpleNamespace(now_s=0)

    def sleep(seconds):
        clock.now_s += seconds

    async def sleep_on_loop(seconds):
        sleep(seconds)

    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: clock.now_s, sleep=sleep))
    monkeypatch.setattr(polling, "asyncio", SimpleNamespace(sleep=sleep_on_loop))
    return clock


@pytest.mark.parametrize(("timeout_s", "expected"), SCHEDULES)
async def test_the_last_attempt_is_the_first_at_or_after_the_deadline(clock, timeout_s, expected):
    pauses = Polling(timeout_s, 2)
    attempts = [clock.now_s]
    while await pauses.pause():
        attempts.append(clock.now_s)
    assert attempts == expected


@pytest.mark.parametrize(("timeout_s", "expected"), SCHEDULES)
def test_a_blocking_loop_has_the_same_schedule(clock, timeout_s, expected):
    pauses = Polling(timeout_s, 2)
    attempts = [clock.now_s]
    while pauses.pause_blocking():
        attempts.append(clock.now_s)
    assert attempts == expected
