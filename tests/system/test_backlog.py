"""A pass over many handles does only a slice of its work in each iteration of the event loop."""

import asyncio
import weakref

import pytest

from raftstore.system.backlog import SLICE_HANDLES_MAX, in_slices, run_in_slices
from tests.support.iterations import Iterations

HANDLES = 10 * SLICE_HANDLES_MAX


class Handle:
    def __init__(self, freed):
        weakref.finalize(self, freed.note)


async def iterate(freed):
    async for _ in in_slices([Handle(freed) for _ in range(HANDLES)]):
        pass


async def call_back(freed):
    is_over = asyncio.Event()
    run_in_slices([Handle(freed) for _ in range(HANDLES)], lambda _: None, is_over.set)
    await is_over.wait()


@pytest.mark.parametrize("go_through", [iterate, call_back])
async def test_handles_that_only_the_pass_keeps_are_freed_in_slices_too(go_through):
    freed = Iterations()
    await go_through(freed)
    assert len(freed) == HANDLES
    assert freed.largest <= 2 * SLICE_HANDLES_MAX
