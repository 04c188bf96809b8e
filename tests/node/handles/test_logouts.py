"""A logout that was called on a true handle can end its life until the session is bound or moved."""

import asyncio

import pytest

from raftstore import Reason, SessionState, Unavailable
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.bare_worker import bare
from tests.node.handles.held_commits import held, refuse_once
from tests.node.handles.rig import (
    PATIENCE_MS,
    SHORT_DEADLINE,
    Server,
    both_hosts,
    has_value,
    is_in_state,
    lose_all,
    paused,
    refusal_of,
    servers,
)

pytestmark = pytest.mark.usefixtures("without_tls")


async def log_out_in_a_stall(server, handle):
    """Call `logout` on the true handle. The node has lost all its sessions by the time it reads the call."""
    with paused(server.node):
        server.node._runtime.post(lambda: lose_all(server))
        logout = asyncio.create_task(handle.logout(timeout_ms=PATIENCE_MS))
        await asyncio.sleep(0)
        connection = getattr(server.host._host, "_connection", None)
        await until(lambda: connection is None or connection.in_flight.of("logout"))
    await logout


@pytest.mark.parametrize("on_release", [None, lambda handle: b"last"], ids=["plain", "last value"])
@both_hosts
async def test_a_failed_logout_can_be_repeated(is_worker, on_release):
    async with servers(1, is_worker=is_worker, on_release=on_release) as (server,):
        handle = await server.login()
        refuse_once(server, ops.terminate)
        with pytest.raises(Unavailable):
            await handle.logout()
        await is_in_state(server, SessionState.RECOVERING)
        await until(
            lambda: not server.node._runtime.application.handles.must_release("alice")
        )  # It can save until its release.
        if on_release:
            await has_value(server, b"last")
        assert await refusal_of(handle.save(b"late")) is Reason.OWNERSHIP_CONFLICT
        await handle.logout()
        assert await refusal_of(server.host.get("alice")) is Reason.SESSION_TERMINATED
        assert await refusal_of(handle.logout()) is Reason.SESSION_TERMINATED


@pytest.mark.parametrize("is_closed", [False, True])
@both_hosts
async def test_a_failed_logout_cannot_end_a_later_binding(is_worker, is_closed):
    async with servers(1, is_worker=is_worker) as (server,):
        old = await server.login()
        refuse_once(server, ops.terminate)
        with pytest.raises(Unavailable):
            await old.logout()
        new = await server.reconnect(counter=1, binding=old.binding)
        if is_closed:
            await new.close()
        assert await refusal_of(old.logout()) is Reason.OWNERSHIP_CONFLICT
        assert await server.host.get("alice") and bool(new) is not is_closed


async def test_a_failed_logout_cannot_end_a_later_binding_with_the_same_epoch():
    async with servers(1) as (server,):
        old = await server.login()
        refuse_once(server, ops.terminate)
        with pytest.raises(Unavailable):
            await old.logout()
        await server.node.attach("alice", binding=old.binding)
        assert await refusal_of(old.logout()) is Reason.OWNERSHIP_CONFLICT
        assert server.node.owns("alice", old.epoch)


@pytest.mark.parametrize("reaches_clients", [False, True])
@both_hosts
async def test_a_logout_that_meets_a_stall_ends_the_life(is_worker, reaches_clients):
    async with servers(1, is_worker=is_worker, reaches_clients=reaches_clients) as (server,):
        await log_out_in_a_stall(server, await server.login())
        assert await refusal_of(server.host.get("alice")) is Reason.SESSION_TERMINATED
        assert not server.arrived


@both_hosts
async def test_a_logout_that_fails_after_a_stall_can_be_repeated_and_its_session_does_not_arrive(is_worker):
    async with servers(1, is_worker=is_worker, reaches_clients=True) as (server,):
        handle = await server.login()
        refuse_once(server, ops.terminate)
        with pytest.raises(Unavailable):
            await log_out_in_a_stall(server, handle)
        await is_in_state(server, SessionState.RECOVERING)
        await handle.logout()
        assert await refusal_of(server.host.get("alice")) is Reason.SESSION_TERMINATED
        assert not server.arrived


async def test_a_lost_worker_can_log_out_and_a_failure_keeps_the_session_from_later_workers():
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,):
        async with bare(server.node) as worker:
            await worker.login("alice")
            await worker.login("bob")
            await is_in_state(server, SessionState.RECOVERING, "alice")
            await is_in_state(server, SessionState.RECOVERING, "bob")
            assert {(await worker.read())["reason"] for _ in range(2)} == {"WORKER_LOST"}
            refuse_once(server, ops.terminate)
            assert (await worker.ask("logout", handle=1))["error"]["reason"] == "OVERLOADED"
            async with bare(server.node, arrivals=True) as successor:
                await successor.ask("deadline")
                assert (await successor.read())["session"]["session_id"] == "bob"
                successor.release_all()
                successor.tell("leave", id=2)
            assert (await server.host.get("alice")).state is SessionState.RECOVERING
            assert await worker.ask("logout", handle=1) == {"id": 1}
        assert await refusal_of(server.host.get("alice")) is Reason.SESSION_TERMINATED


@both_hosts
async def test_a_handle_that_was_false_before_the_call_cannot_log_out(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        server.node._call(lambda _: lose_all(server))
        await handle.wait_ended()
        assert await refusal_of(handle.logout()) is Reason.OWNERSHIP_CONFLICT
        assert await server.host.get("alice")


async def test_a_session_whose_logout_fails_while_its_arrival_is_in_flight_ends_up_detached():
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        await is_in_state(server, SessionState.RECOVERING)
        assert (await worker.read())["reason"] == "WORKER_LOST"
        successor = Server(server.node, is_worker=True, reaches_clients=True)
        with held(server, ops.reattach) as bindings:
            async with successor.host:
                await bindings.wait()
                refuse_once(server, ops.terminate)
                assert (await worker.ask("logout", handle=1))["error"]["reason"] == "OVERLOADED"
                await bindings.let_through()
                await is_in_state(server, SessionState.RECOVERING)
        assert not successor.arrived
