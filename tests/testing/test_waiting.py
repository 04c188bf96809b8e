"""The helpers that tests, the demo and `jepsen_like` use to wait for a condition."""

import asyncio

import pytest

from raftstore.testing.waiting import WaitFailed, until, wait_until


async def test_the_first_true_answer_is_returned():
    answers = iter([None, 0, "first", "", "second", None, "third"])

    async def ask():
        return next(answers)

    assert wait_until(lambda: next(answers)) == "first"
    assert await until(lambda: next(answers)) == "second"
    assert await until(ask) == "third"


async def test_a_timeout_says_what_it_was_waiting_for():
    with pytest.raises(WaitFailed, match=r"^This did not happen within 0.01 s: pigs fly$"):
        wait_until(lambda: False, "pigs fly", within_s=0.01)
    with pytest.raises(ValueError, match=r"^This did not happen within 0.01 s: pigs fly$"):
        await until(lambda: False, "pigs fly", within_s=0.01, error=ValueError)


async def test_the_timeout_also_cancels_a_hung_call():
    with pytest.raises(WaitFailed):
        await until(asyncio.Event().wait, within_s=0.01)


async def test_only_the_named_exceptions_are_ignored():
    problems = [KeyError("forgiven"), TimeoutError("of the call itself")]

    def ask():
        raise problems.pop(0)

    with pytest.raises(TimeoutError, match="of the call itself"):
        await until(ask, forgiven=(KeyError,))
