"""`reconnect` continues one life, and each proof of freshness counts once in the whole cluster."""

import asyncio
import random

import pytest

from raftstore import Reason, Rejected, SessionHandle
from raftstore.protocol import ops
from tests.node.asking import ask_owner
from tests.node.handles.rig import PATIENCE_MS, SHORT_LEASE, address, both_hosts, cut_off, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


@both_hosts
async def test_a_reconnect_at_the_same_node_ends_the_previous_handle(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        old = await server.login()
        new = await server.reconnect(counter=1)
        assert new and not old and new.epoch > old.epoch
        assert await old.wait_ended() == "REPLACED"
        if not is_worker:  # A node refuses this for a worker's session.
            await server.node.attach("alice", binding=address(), create=True)
            assert not new and new.reason == "REPLACED"


@pytest.mark.real_clock
async def test_random_nonces_work_in_any_order_and_a_move_starts_no_new_life():
    async with servers() as all_of_them:
        first = await all_of_them[0].login(value=b"key")
        rng = random.Random(1)
        for _ in range(12):
            handle = await rng.choice(all_of_them).reconnect(token=rng.randbytes(8))
            assert handle and handle.value == b"key"
            assert handle.session.created_at_ms == first.session.created_at_ms


async def test_the_version_serves_as_the_counter_of_a_protocol_that_has_none():
    async with servers() as (first, second, _):
        previous = await first.login()
        for server in (first, first, second, first):
            session = await server.host.get("alice")
            handle = await server.reconnect(counter=session.state_version)
            assert handle and not previous
            previous = handle
        assert await refusal_of(second.reconnect(counter=session.state_version)) is Reason.REPLAY_DETECTED


@pytest.mark.parametrize("proof", [{"counter": 5}, {"token": b"ticket"}], ids=["counter", "token"])
@both_hosts
async def test_a_replay_evicts_no_client(proof, is_worker):
    released = []
    async with servers(on_release=released.append, is_worker=is_worker) as (first, second, _):
        await first.login()
        handle = await first.reconnect(**proof)
        released.clear()
        assert await refusal_of(first.reconnect(**proof, binding=handle.binding)) is Reason.REPLAY_DETECTED
        assert await refusal_of(second.reconnect(**proof)) is Reason.REPLAY_DETECTED
        # The owner checks it too, because the requesting node may have checked before it was spent.
        answer = await ask_owner(first.node, second.id, "alice", nonce=proof.get("counter"), spent_proofs=0)
        assert answer.reason == ("REPLAY_DETECTED" if "counter" in proof else "VERSION_MISMATCH")
        assert handle and not released
        assert second.node.status()["counters"]["refused:REPLAY_DETECTED"] == 1


@both_hosts
async def test_one_token_at_all_nodes_counts_once(is_worker):
    async with servers(is_worker=is_worker) as all_of_them:
        await all_of_them[0].login()
        for number in range(8):
            calls = [server.reconnect(token=b"%d" % number) for server in all_of_them * 2]
            results = await asyncio.gather(*calls, return_exceptions=True)
            (winner,) = (one for one in results if isinstance(one, SessionHandle))
            reasons = {one.reason for one in results if isinstance(one, Rejected)}
            assert winner and reasons <= {Reason.OWNERSHIP_CONFLICT, Reason.REPLAY_DETECTED}, results
            assert sum(isinstance(one, Rejected) for one in results) == 5, results


@both_hosts
async def test_only_the_verified_life_is_continued(is_worker):
    async with servers(is_worker=is_worker) as (first, second, _):
        await first.login(value=b"old")
        verified = await second.host.get("alice")
        newer = await first.login(value=b"new")

        def again():
            return second.host.reconnect(verified, binding=address(), counter=1, timeout_ms=PATIENCE_MS)

        assert await refusal_of(again()) is Reason.SESSION_TERMINATED and newer
        verified = newer.session
        await newer.logout()
        assert await refusal_of(again()) is Reason.SESSION_TERMINATED
        assert await refusal_of(second.host.get("alice")) is Reason.SESSION_TERMINATED


@both_hosts
async def test_one_transition_swaps_the_value_and_extends_the_ttl(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        old = await server.login(value=b"first", ttl_ms=60_000)
        kept = await server.reconnect(counter=1)
        assert (kept.value, kept.session.expires_at_ms) == (b"first", old.session.expires_at_ms)
        new = await server.reconnect(token=b"t", value=b"second", ttl_ms=600_000)
        assert new.value == b"second" and new.session.expires_at_ms >= old.session.created_at_ms + 600_000
        assert new.session.state_version == kept.session.state_version + 1


@both_hosts
async def test_a_client_that_has_spent_all_tokens_logs_in_again(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()
        for number in range(ops.TOKENS_MAX):
            handle = await server.reconnect(token=b"%d" % number)
        assert await refusal_of(server.reconnect(token=b"more")) is Reason.TOKENS_EXHAUSTED and handle
        await server.login()
        assert await server.reconnect(token=b"more")


@pytest.mark.plain
async def test_the_policy_terminate_ends_all_sessions_of_an_owner_that_comes_back(monkeypatch):
    """The sweep is held back, so only the rule in the machine can end them."""
    monkeypatch.setattr("raftstore.ownership.sweep.DueIndex.due", lambda *_: [])
    async with servers(settings={"timing": SHORT_LEASE}, reaches_clients=True) as (first, second, _):
        doomed = await first.login(policy="terminate")
        await first.login("bob", policy="deny")
        async with cut_off(first, second):
            assert await refusal_of(second.reconnect(counter=1)) is Reason.SESSION_TERMINATED
        assert (await first.arrival()).session_id == "bob"
        assert not doomed and not first.node.owns("alice") and len(first.arrived) == 1
        for node in (first.node, second.node):
            assert (await node.get("alice")).reason == "OWNER_LOST"
            assert [one.session_id for one in await node.list_sessions(state="ATTACHED")] == ["bob"]
            assert node.explain("alice")["session"]["state"] == "TERMINATED"
