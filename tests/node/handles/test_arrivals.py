"""`on_arrival` gets each session that waits at its node."""

import asyncio

import pytest

from raftstore import OutcomeUnknown, Reason, SessionState, Unavailable
from raftstore.host.callbacks import HostCallbacks
from raftstore.host.worker.held import WORKER_STOPPING, HeldHandles
from raftstore.local import LocalNode
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import held
from tests.node.handles.rig import (
    PATIENCE_MS,
    SHORT_LEASE,
    Server,
    address,
    both_hosts,
    cut_off,
    is_in_state,
    lose_all,
    servers,
)
from tests.node.one_node import config_in

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_session_that_was_waiting_before_a_restart_arrives_afterwards(tmp_path):
    config = config_in(tmp_path)
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        server = Server(node)
        await server.login()
        node._call(lambda _: lose_all(server))
        await is_in_state(server, SessionState.RECOVERING)
    node = LocalNode(config, "vpn-1", insecure=True)
    server = Server(node, reaches_clients=True)
    async with node:
        assert (await server.arrival()).session_id == "alice"


async def test_a_session_that_was_taken_over_alone_arrives():
    async with servers(settings={"timing": SHORT_LEASE}, reaches_clients=True) as (first, second, _):
        session = (await first.login()).session
        async with cut_off(first, second):
            await second.node.failover("alice", expected_version=session.state_version, timeout_ms=PATIENCE_MS)
            assert (await second.arrival()).binding == session.binding


@both_hosts
async def test_a_veto_lasts_until_the_next_handle_really_exists(is_worker):
    def on_release(handle):
        if not server.arrived:
            raise RuntimeError("not now")

    async with servers(1, is_worker=is_worker, reaches_clients=True, on_release=on_release) as (server,):
        with held(server, ops.set_value) as saves:  # After this save, the next handle needs a commit.
            save = asyncio.create_task((await server.login()).save(b"1"))
            await saves.time_out()
            with pytest.raises(OutcomeUnknown):
                await save
            saves.tickets.clear()
        with held(server, ops.reattach) as bindings:
            server.node._call(lambda _: lose_all(server))
            await bindings.wait()
            assert server.node._runtime.application.handles.must_release("alice")
        await server.arrival()
        assert not server.node._runtime.application.handles.is_unreleased("alice")


@both_hosts
async def test_an_arrival_that_the_program_never_gets_does_not_lift_a_veto(is_worker, monkeypatch):
    announced, released = [], []

    async def announce_in_turn(self, handle):
        announced.append(handle)

    def on_release(handle):
        released.append(handle)
        raise RuntimeError("not now")

    monkeypatch.setattr(HostCallbacks, "_announce_in_turn", announce_in_turn)  # as behind many other arrivals
    async with servers(1, is_worker=is_worker, reaches_clients=True, on_release=on_release) as (server,):
        handle = await server.login()
        server.node._call(lambda _: lose_all(server))
        for counter in (1, 2):
            await until(lambda: any(announced))
            with pytest.raises((Unavailable, OutcomeUnknown)) as failure:
                await server.reconnect(counter=counter)
            assert failure.value.reason is Reason.NOT_RELEASED
        assert set(released) == {handle}


async def test_an_arrival_that_ends_while_it_waits_in_a_worker_does_not_lift_a_veto(monkeypatch):
    waiting, released = [], []
    deliver = HeldHandles._deliver

    def hold_arrivals(self, one):  # as without a deadline
        if one.handle.reason is None and self._waiting.get(one) == self._announce:
            waiting.append((self, one))
        else:
            deliver(self, one)

    def on_release(handle):
        released.append(handle)
        raise RuntimeError("not now")

    async with servers(is_worker=True, reaches_clients=True, on_release=on_release) as (owner, other, _):
        handle = await owner.login()
        monkeypatch.setattr(HeldHandles, "_deliver", hold_arrivals)
        owner.node._call(lambda _: lose_all(owner))
        handles, arrival = (await until(lambda: waiting))[0]
        handles._bridge.inbox.post(lambda: handles.end(arrival, WORKER_STOPPING))
        with pytest.raises(Unavailable, match=r"NOT_RELEASED.*your program has not released it"):
            await other.reconnect(counter=1)
        assert set(released) == {handle}
        assert owner.arrived == []


async def test_a_session_arrives_if_its_close_loses_to_a_reconnect_that_has_timed_out():
    async with servers(1, reaches_clients=True) as (server,):
        old = await server.login()
        roamed = address()
        with held(server, ops.reconnect) as reconnects:
            reconnect = asyncio.create_task(server.reconnect(binding=roamed, counter=1, timeout_ms=1_000))
            await reconnects.wait()
            ticket = reconnects.tickets.pop()
        with held(server, ops.detach) as detaches:
            close = asyncio.create_task(old.close())
            await detaches.wait()
            server.node._call(lambda runtime: runtime.submit(ticket))
            with pytest.raises(OutcomeUnknown):  # It gets no handle while the detach is undecided.
                await reconnect
        await close
        assert (await server.arrival()).session.binding == roamed
