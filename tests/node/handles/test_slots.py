"""The order in which calls get slots, and how long they may wait for one."""

import asyncio

import pytest

from raftstore.host.slots import Rank, Slots, may_queue_ms


@pytest.mark.parametrize(("left_ms", "queued_ms"), [(400, 300), (4_000, 3_000), (6_000, 5_000), (60_000, 59_000)])
def test_a_call_keeps_a_second_or_a_quarter_of_its_time_for_its_work(left_ms, queued_ms):
    assert may_queue_ms(left_ms) == queued_ms


@pytest.mark.parametrize("waiting", Rank, ids=lambda rank: rank.name)
@pytest.mark.parametrize("new", Rank, ids=lambda rank: rank.name)
async def test_a_new_call_overtakes_only_those_of_a_later_rank(new, waiting):
    slots = Slots(1)
    assert slots.take_if_free(Rank.BIND)
    earlier = asyncio.create_task(slots.take(1_000, waiting))
    await asyncio.sleep(0)
    slots.give_back()
    has_overtaken = slots.take_if_free(new)
    assert (has_overtaken, await earlier) == (new < waiting, new >= waiting)
