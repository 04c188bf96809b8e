"""`login` always starts a new life."""

import asyncio
import time

import pytest

from raftstore import Binding, InvalidArgument, Node, Reason, SessionHost, SessionState, Unavailable, local_cluster
from raftstore.local import LocalNode
from raftstore.testing.waiting import until
from tests.node.handles.rig import (
    PATIENCE_MS,
    SHORT_LEASE,
    Server,
    address,
    both_hosts,
    cut_off,
    refusal_of,
    servers,
)
from tests.node.one_node import config_in

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.parametrize("where", [0, 1], ids=["same node", "other node"])
@both_hosts
async def test_a_second_login_has_its_own_key_ttl_epoch_and_proofs(where, is_worker):
    async with servers(is_worker=is_worker) as all_of_them:
        first, second = all_of_them[0], all_of_them[where]
        await first.login(value=b"old key", ttl_ms=60_000)
        await first.reconnect(counter=7)
        old = await first.reconnect(token=b"ticket")
        new = await second.login(value=b"new key", ttl_ms=600_000)
        assert new and not old and old.reason == "NEW_LOGIN"
        session = await first.host.get("alice")
        assert session.value == new.value == b"new key" and session.epoch == new.epoch > old.epoch
        assert session.expires_at_ms - session.created_at_ms == 600_000
        assert await first.reconnect(counter=1) and await first.reconnect(token=b"ticket")


@both_hosts
async def test_a_login_waits_for_a_lost_owner(is_worker):
    async with servers(settings={"timing": SHORT_LEASE}, is_worker=is_worker) as (first, second, _):
        old = await first.login(value=b"old")
        first.node.isolate({"vpn-1", "vpn-2", "vpn-3"})
        new = await second.login(value=b"new")
        assert not old and new and new.value == b"new"
        assert await old.wait_ended() == "LEASE_LAPSED"


@pytest.mark.slow
async def test_calls_ride_out_an_election_and_start_one_life_each():
    async with servers() as (first, second, leader):
        await first.login("bob")
        leader.node.isolate({first.id, second.id})
        alice, bob = await asyncio.gather(first.login(), second.reconnect("bob", counter=1))
        assert alice and bob and (alice.epoch, alice.session.state_version) == (1, 1)


async def test_a_node_in_the_minority_refuses_without_waiting_for_the_timeout():
    async with servers(settings={"timing": SHORT_LEASE}) as (first, second, _):
        async with cut_off(first, second):
            with pytest.raises(Unavailable, match="NO_QUORUM"):
                await asyncio.wait_for(first.login(timeout_ms=60_000), PATIENCE_MS / 1_000)
        assert await refusal_of(second.host.get("alice")) is Reason.SESSION_NOT_FOUND


@both_hosts
async def test_a_draining_node_leaves_the_previous_life_alone(is_worker):
    async with servers(is_worker=is_worker) as (first, second, _):
        await second.node.drain()
        old = await first.login()
        assert await refusal_of(second.login()) is Reason.NODE_DRAINING
        assert await refusal_of(second.reconnect(counter=1)) is Reason.NODE_DRAINING
        assert old


async def test_a_login_after_a_restart_does_not_wait_for_a_lease(tmp_path):
    async def _collect_fences(node, fences):
        while True:
            fences.append(node._runtime.machine.sessions["alice"].fence_until_ms)
            await asyncio.sleep(0.005)

    config = config_in(tmp_path)
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        old = await Server(node).login()
    assert old.reason == "NODE_STOPPING"
    async with Node(config, "vpn-1", insecure=True) as node:
        ended = []
        node.on_release(lambda _: None)
        server = Server(node)
        watching = asyncio.create_task(_collect_fences(node, ended))
        assert (await server.login()).epoch == old.epoch + 1
        watching.cancel()
        assert not any(ended)


async def test_a_cancelled_login_leaves_nothing_bound():
    async with servers(1, keep_alive=True) as (server,):
        for turns in range(1, 4):
            call = asyncio.create_task(server.login(f"s{turns}"))
            await asyncio.sleep(0)
            for _ in range(turns):
                server.node.status()
            while turns == 3 and not server.node.owns("s3"):  # The handle exists, but its caller never gets it.
                server.node.status()
            call.cancel()
            await asyncio.wait((call,))
            assert call.cancelled()

        async def are_all_detached():
            return not await server.node.list_sessions(state=SessionState.ATTACHED)

        await until(are_all_detached)
        assert not server.node.owns("s3")


@both_hosts
async def test_a_sticky_node_makes_the_id_and_keeps_the_session(is_worker):
    async with servers(2, settings={"strategy": "sticky"}, is_worker=is_worker) as (first, second):
        with pytest.raises(InvalidArgument, match="sticky"):
            await first.login("alice")
        old = await first.login(None, value=b"key")
        assert await refusal_of(second.reconnect(old.session_id, counter=1)) is Reason.OWNERSHIP_CONFLICT
        assert await first.reconnect(old.session_id, token=b"t") and not old


async def test_invalid_arguments_are_named():
    async with local_cluster(1) as nodes:
        host = SessionHost(nodes["vpn-1"])
        with pytest.raises(InvalidArgument, match="already has a SessionHost; create only one, with all"):
            SessionHost(nodes["vpn-1"])
        session = (await host.login("alice", binding=address())).session
        calls = {
            "binding": lambda: host.login("bob", binding=None),
            "value": lambda: host.login("bob", binding=address(), value="text"),
            "policy": lambda: host.login("bob", binding=address(), policy="terminat"),
            "ttl_ms": lambda: host.login("bob", binding=address(), ttl_ms=0),
            "session: .*`get`": lambda: host.reconnect("alice", binding=address(), counter=1),
            "either a counter or a token": lambda: host.reconnect(session, binding=address()),
            "counter: .*random nonce": lambda: host.reconnect(session, binding=address(), counter=2**63),
            "counter: must be": lambda: host.reconnect(session, binding=address(), counter=0),
            "token: .*to_bytes": lambda: host.reconnect(session, binding=address(), token=7),
        }
        for words, call in calls.items():
            with pytest.raises(InvalidArgument, match=words):
                await call()


@both_hosts
async def test_a_wrong_argument_gets_advice_that_fits_it(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()
        mistakes = [
            ({"token": "abc"}, r"token: must be bytes, not str; use its encode\(\)$"),
            ({"token": b""}, "token: must be 1 to 1024 bytes, but has 0 bytes$"),
            ({"counter": time.time_ns()}, "counter: .*microseconds"),
            ({"counter": time.time()}, "counter: .*microseconds"),
            ({"counter": "1"}, "counter: must be an integer .*, not str$"),
            ({"counter": 1, "ttl_ms": "60"}, "ttl_ms: must be an integer .*, not str$"),
            ({"counter": 1, "binding": Binding("t", "tcp", ("::1", 5))}, "binding: remote must be str, not tuple$"),
            ({"counter": 1, "binding": Binding("", "tcp", "h:1")}, "binding: transport_id must be 1 to 128 printable"),
            ({"counter": 1, "value": "text"}, "value: must be bytes, not str"),
            ({"counter": 1, "value": bytes(513)}, "value: must be at most 512 bytes, but has 513 bytes$"),
        ]
        for arguments, advice in mistakes:
            with pytest.raises(InvalidArgument, match=advice):
                await server.reconnect(**arguments)
