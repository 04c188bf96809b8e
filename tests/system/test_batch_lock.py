"""A queue at a `BatchLock` does not slow its tasks down to one in each iteration of the event loop."""

import asyncio

from raftstore.system.batch_lock import BatchLock
from raftstore.system.throttle import THROTTLE_STARTS_MAX

TASKS = 3 * THROTTLE_STARTS_MAX


async def queue_at(lock, entered):
    async def enter(number):
        async with lock:
            entered.append(number)

    tasks = [asyncio.create_task(enter(number)) for number in range(TASKS)]
    await asyncio.sleep(0)
    return tasks


async def test_one_batch_passes_in_each_iteration():
    lock, entered = BatchLock(), []
    async with lock:
        await queue_at(lock, entered)
    for batches in (1, 2, 3):
        await asyncio.sleep(0)
        assert entered == list(range(batches * THROTTLE_STARTS_MAX))


async def test_a_holder_that_waits_keeps_the_others_out():
    lock, steps = BatchLock(), []

    async def hold(number):
        async with lock:
            steps.append(number)
            await asyncio.sleep(0)
            steps.append(number)

    await asyncio.gather(*map(hold, range(3)))
    assert steps == [0, 0, 1, 1, 2, 2]


async def test_tasks_that_are_cancelled_after_their_wake_up_hold_up_no_other():
    lock, entered = BatchLock(), []
    async with lock:
        *others, last = await queue_at(lock, entered)
    for task in others:
        task.cancel()
    await last
    assert entered == [TASKS - 1]
