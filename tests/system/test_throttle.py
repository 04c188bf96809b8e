"""A throttle lets a few tasks pass in each iteration of the event loop."""

import asyncio

from raftstore.system.throttle import THROTTLE_STARTS_MAX, Throttle

TASKS = 5 * THROTTLE_STARTS_MAX


def start(passed):
    throttle = Throttle()

    async def work(number):
        await throttle.wait()
        passed.append(number)

    return [asyncio.create_task(work(number)) for number in range(TASKS)]


async def test_tasks_pass_in_order():
    passed = []
    await asyncio.gather(*start(passed))
    assert passed == list(range(TASKS))


async def test_cancelled_tasks_hold_up_no_other():
    passed = []
    *others, last = start(passed)
    await asyncio.sleep(0)
    for task in others:
        task.cancel()
    await last
    assert passed == [*range(THROTTLE_STARTS_MAX), TASKS - 1]
