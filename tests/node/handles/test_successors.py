"""A session's new handle never overlaps with its predecessor, and nothing that is late for the old one affects it."""

import asyncio
import base64
from functools import partial

import pytest

from raftstore.host import dispatch
from raftstore.system import backlog
from raftstore.testing.waiting import PATIENCE_S, until
from tests.node.handles.bare_worker import bare
from tests.node.handles.rig import LONG_DEADLINE, address, lose_all, servers

pytestmark = pytest.mark.usefixtures("without_tls")


def node_side_handle(server):
    return server.node._call(lambda runtime: runtime.registry.index.live.get("alice"))


async def test_a_lost_workers_late_value_is_dropped_even_if_the_arrival_has_ended_too(caplog):
    async with (
        servers(1, settings=LONG_DEADLINE, is_worker=True, reaches_clients=True) as (server,),
        bare(server.node) as lost,
    ):
        await lost.ask("login", session_id="alice", binding=address()._asdict())  # It never asks for a deadline.
        await (await server.arrival()).close()
        lost.tell("released", handle=1, value=base64.b64encode(b"late").decode())

        async def is_decided():
            is_dropped = "the last value of session alice was not saved" in caplog.text
            return is_dropped or (await server.node.get("alice")).value is not None

        await until(is_decided)
        assert (await server.node.get("alice")).value is None


async def test_a_worker_holds_a_new_handle_back_during_the_previous_on_release(monkeypatch):
    """The node does not wait for the release by a worker that it has given up on."""
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", PATIENCE_S)
    may_release = asyncio.Event()

    async def on_release(handle):
        await may_release.wait()

    async with servers(1, settings=LONG_DEADLINE, is_worker=True, on_release=on_release) as (server,):
        old = await server.login()
        give_up = node_side_handle(server).holder.lose
        server.node._call(lambda _: give_up())
        assert await old.wait_ended() == "WORKER_LOST"
        reconnect = asyncio.create_task(server.reconnect(counter=1))
        await until(lambda: node_side_handle(server) is not None)
        await server.login("bob")  # Its response follows that of the reconnect.
        was_held_back = not reconnect.done()
        may_release.set()
        assert await reconnect
        assert was_held_back


async def test_a_late_slice_of_a_fence_spares_a_handle_that_is_newer_than_the_fence(monkeypatch):
    async with servers(1) as (server,):
        alice, bob = await server.login(), await server.login("bob")
        run_in_slices, postponed = backlog.run_in_slices, []
        with monkeypatch.context() as patch:
            patch.setattr(backlog, "SLICE_HANDLES_MAX", 1)
            patch.setattr(backlog, "run_in_slices", lambda *work: postponed.append(partial(run_in_slices, *work)))
            server.node._call(lambda _: lose_all(server))
        new = await server.reconnect(counter=1)
        [end_fenced_handles] = postponed
        server.node._call(lambda _: end_fenced_handles())
        assert alice.reason and bob.reason
        assert new
