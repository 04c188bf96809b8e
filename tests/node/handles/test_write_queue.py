"""Saves that give way to newer ones still end on time, and are not kept afterwards."""

import asyncio
import gc
import weakref
from types import SimpleNamespace

import pytest

from raftstore import Unavailable
from raftstore.node.handles.write_queue import Save, WriteQueue


class Refusing:
    """A queue whose writes are refused for now, each time that the test lets them try again."""

    def __init__(self):
        self.queue = WriteQueue()
        self.writing = asyncio.Queue()
        self._retries = asyncio.Queue()

    async def start(self):
        """Return a save that is in the queue, and its call."""
        save = Save(b"value", SimpleNamespace(left_ms=3_600_000, is_over=False))
        call = asyncio.create_task(self.queue.save(save, self._write))
        await asyncio.sleep(0)
        return save, call

    async def give_way_to(self, newer):
        self._retries.put_nowait(None)
        assert await self.writing.get() is newer

    async def finish(self, *calls):
        self._retries.put_nowait(None)
        await asyncio.gather(*calls)

    async def _write(self, save):
        self.writing.put_nowait(save)
        await self._retries.get()
        self.queue.give_way()


async def test_a_save_whose_timer_has_fired_during_its_write_does_not_wait_again():
    writes = Refusing()
    _, first = await writes.start()
    await writes.writing.get()
    late, late_call = await writes.start()
    await writes.give_way_to(late)
    late.time_out()  # Timers are rounded, so its time need not be over yet.
    newest, newest_call = await writes.start()
    await writes.give_way_to(newest)
    await writes.finish(first, newest_call)
    with pytest.raises(Unavailable):
        await late_call


async def test_a_superseded_save_that_has_timed_out_is_forgotten():
    writes = Refusing()
    oldest, oldest_call = await writes.start()
    await writes.writing.get()
    second, second_call = await writes.start()
    await writes.give_way_to(second)
    oldest.time_out()
    await asyncio.wait([oldest_call])
    assert isinstance(oldest_call.exception(), Unavailable)
    third, third_call = await writes.start()
    await writes.give_way_to(third)
    answer = weakref.ref(oldest.answer)
    del oldest, oldest_call
    gc.collect()
    assert answer() is None
    await writes.finish(second_call, third_call)
