"""A node keeps the order of a worker's lines wherever safety depends on it, in both directions."""

import base64

import pytest

from raftstore import SessionState
from tests.node.handles.bare_worker import bare
from tests.node.handles.rig import LONG_DEADLINE, lose_all, paused, servers

pytestmark = pytest.mark.usefixtures("without_tls")
HANDLES = 12


async def test_no_deadline_overtakes_the_release_events_that_do_not_fit_into_one_step(monkeypatch):
    monkeypatch.setattr("raftstore.node.workers.worker.WORKER_EVENTS_MAX", 1)
    async with servers(1, settings=LONG_DEADLINE, is_worker=True) as (server,), bare(server.node) as worker:
        for number in range(HANDLES):
            await worker.login(f"user{number}")
        with paused(server.node, right_after=lambda: lose_all(server)):
            worker.tell("deadline", id=1)
        lines = [await worker.read() for _ in range(HANDLES + 1)]
        worker.release_all(HANDLES)
        [response] = [line for line in lines if line.get("event") != "release"]
        assert response is not lines[-1], "the request came too late to test anything"
        assert response["valid_ms"] == 0


async def write_and_release(node, op, **fields):
    """Let the node read a write together with the `released` that follows it, and return the write's response."""
    async with bare(node) as worker:
        await worker.login()
        with paused(node):
            worker.tell(op, id=1, handle=1, **fields)
            worker.tell("released", handle=1)
        return await worker.response()


async def test_a_release_does_not_overtake_an_earlier_save():
    async with servers(1, settings=LONG_DEADLINE, is_worker=True) as (server,):
        response = await write_and_release(server.node, "save", value=base64.b64encode(b"saved").decode())
        assert "error" not in response
        assert (await server.node.get("alice")).value == b"saved"


async def test_a_release_does_not_overtake_an_earlier_logout():
    async with servers(1, settings=LONG_DEADLINE, is_worker=True) as (server,):
        assert "error" not in await write_and_release(server.node, "logout")
        assert (await server.node.get("alice")).state is SessionState.TERMINATED
