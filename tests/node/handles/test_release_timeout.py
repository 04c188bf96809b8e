"""A worker's answer to a `release` counts, even if it comes in the same step of the loop as the node's timeout."""

import asyncio
from unittest.mock import MagicMock

import pytest

from raftstore import OutcomeUnknown
from raftstore.host import dispatch
from raftstore.node.workers import worker as workers
from raftstore.node.workers.worker import ReleaseFailedError, RemoteWorker
from tests.node.handles.rig import servers


@pytest.fixture
def worker(monkeypatch):
    """Its timeout fires in the step after a release has begun."""
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 0)
    monkeypatch.setattr(workers, "WORKER_ANSWER_MAX_S", 0)
    monkeypatch.setattr(workers, "Deadline", MagicMock())
    monkeypatch.setattr(workers, "shown", MagicMock())
    return RemoteWorker(MagicMock(), send=MagicMock(), pid=None, ttl_ms=None, keep_alive=False, arrivals=True)


@pytest.fixture
def handle(worker):
    made = worker.make_handle(MagicMock(session_id="alice"))
    worker.hand_out(made)
    return made


@pytest.mark.parametrize("is_first", [True, False], ids=["before the timeout", "after it"])
async def test_a_confirmation_counts(worker, handle, is_first):
    call_soon = asyncio.get_running_loop().call_soon
    confirm = (worker.note_answer, handle.number, None)
    call_soon(*confirm) if is_first else call_soon(call_soon, *confirm)
    await worker.release(handle)
    assert handle.is_released


async def test_a_failure_is_not_taken_for_silence(worker, handle):
    asyncio.get_running_loop().call_soon(worker.note_answer, handle.number, "busy")
    with pytest.raises(ReleaseFailedError, match="busy"):
        await worker.release(handle)


async def test_silence_is_a_timeout_and_a_later_confirmation_offers_the_session(monkeypatch):
    may_end = asyncio.Event()
    monkeypatch.setattr(workers, "WORKER_ANSWER_MAX_S", 0.1 - dispatch.RELEASE_MAX_S)  # Only the node is impatient.
    async with servers(1, is_worker=True, reaches_clients=True, on_release=lambda _: may_end.wait()) as (server,):
        handle = await server.login()
        with pytest.raises(OutcomeUnknown, match="NOT_RELEASED"):
            await server.reconnect(counter=1)
        await asyncio.sleep(1)  # An offer meets the same silence.
        assert not server.arrived
        may_end.set()
        async with asyncio.timeout(1):
            assert (await server.arrival()).binding == handle.binding
