"""Shielded work outlives its caller, in the same way on every version of Python."""

import asyncio

import pytest

from raftstore.system.tasks import shielded


async def test_the_caller_gets_the_result_or_the_error():
    loop = asyncio.get_running_loop()
    succeeding, failing = loop.create_future(), loop.create_future()
    loop.call_soon(succeeding.set_result, 7)
    assert await shielded(succeeding) == 7
    loop.call_soon(failing.set_exception, OSError("broken"))
    with pytest.raises(OSError, match="broken"):
        await shielded(failing)


async def test_the_error_of_abandoned_work_is_left_to_its_owner():
    loop = asyncio.get_running_loop()
    reported = []
    loop.set_exception_handler(lambda _, context: reported.append(context))
    work = loop.create_future()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await shielded(work)

    work.set_exception(OSError("broken"))
    await asyncio.wait((work,))
    assert isinstance(work.exception(), OSError)
    assert reported == []
