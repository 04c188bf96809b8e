"""Of two nodes that race to reconnect a session, one wins. Nothing else makes a reconnect lose."""

import asyncio
from contextlib import contextmanager
from functools import partial
from itertools import cycle, permutations

import pytest

from raftstore import OutcomeUnknown, Reason, Rejected
from raftstore.config.timings import TIMINGS
from raftstore.host.dispatch import RELEASE_MAX_S
from raftstore.node.calls.call import Lock
from raftstore.node.handles.reconnect import Reconnect
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.call_steps import before
from tests.node.handles.held_commits import held
from tests.node.handles.rig import PATIENCE_MS, SHORT_LEASE, address, both_hosts, cut_off, servers

pytestmark = pytest.mark.usefixtures("without_tls")

PROOFS = {
    "tokens": ({"token": b"first"}, {"token": b"second"}),
    "counters": ({"counter": 1}, {"counter": 2}),
    "a token, then a counter": ({"token": b"first"}, {"counter": 2}),
    "a counter, then a token": ({"counter": 1}, {"token": b"second"}),
}
all_proofs = pytest.mark.parametrize("proofs", PROOFS.values(), ids=PROOFS)


@pytest.fixture
def waiting_after_read(monkeypatch):
    """Each reconnect waits after its first read, until its node is no longer in `nodes`."""

    class Waiting:
        nodes = frozenset()
        readers = ()

        async def have_read(self, *servers):
            await until(lambda: all(server.id in self.readers for server in servers))

    async def wait(call):
        waiting.readers += (call.node.node_id,)
        await until(lambda: call.node.node_id not in waiting.nodes)

    waiting = Waiting()
    before(monkeypatch, Reconnect, Lock, wait)
    return waiting


@contextmanager
def slow_requests(server):
    """The server's requests for a hand-over are sent at the end of the block."""
    exchange, requests = server.node._runtime.core.exchange, []
    exchange.ask_hand_over = lambda *arguments: requests.append(arguments)
    yield requests
    del exchange.ask_hand_over
    for arguments in requests:
        server.node._call(lambda runtime, its=arguments: exchange.ask_hand_over(*its))


async def race(waiting, rivals, proofs):
    """Return the winner's handle, and the loser's error."""
    waiting.nodes = {rival.id for rival in rivals}
    calls = [asyncio.create_task(rival.reconnect(**proof)) for rival, proof in zip(rivals, proofs, strict=True)]
    await waiting.have_read(*rivals)
    waiting.nodes = frozenset()
    handle, error = sorted(await asyncio.gather(*calls, return_exceptions=True), key=lambda x: isinstance(x, Exception))
    assert isinstance(error, Rejected | OutcomeUnknown) and error.reason is Reason.OWNERSHIP_CONFLICT
    assert handle.is_live
    return handle, error


@both_hosts
@all_proofs
@pytest.mark.parametrize("has_owner", [False, True], ids=["two others", "with the owner"])
async def test_exactly_one_node_wins(waiting_after_read, is_worker, proofs, has_owner):
    async with servers(is_worker=is_worker) as (first, second, third):
        await (first if has_owner else third).login()
        handle, error = await race(waiting_after_read, (first, second), proofs)
        assert isinstance(error, Rejected) and error.owner == handle.session.owner


@all_proofs
async def test_exactly_one_node_takes_over_from_a_dead_owner(waiting_after_read, proofs):
    async with servers(settings={"timing": SHORT_LEASE}) as (owner, first, second):
        await owner.login()
        async with cut_off(owner, first):
            await until(lambda: second.node._runtime.takeovers.is_gone(owner.id))
            await race(waiting_after_read, (first, second), proofs)


@pytest.mark.parametrize("takeover", ["manual", "auto"])
@pytest.mark.parametrize("timing", [None, *TIMINGS])
async def test_the_newest_request_wins_when_the_lease_of_a_dead_owner_ends(takeover, timing):
    keys = {} if timing is None else dict(TIMINGS[timing].keys)
    gives_up_s = keys.get("short_lease_ms", 3_000) / 3_000  # after a third of the wait

    async def give_up_and_ask_the_other(name, first, second):
        abandoned = asyncio.create_task(first.reconnect(name, counter=1))
        await asyncio.sleep(gives_up_s)
        outcomes = await asyncio.gather(abandoned, second.reconnect(name, counter=2), return_exceptions=True)
        return outcomes[1]

    async with servers(settings={"timing": keys, "takeover": takeover}) as (owner, *survivors):
        names = [f"user-{number}" for number in range(10)]
        for name in names:
            await owner.login(name)
        owner.node.isolate(set(owner.node.config.node_ids))
        orders = cycle(permutations(survivors))
        handles = await asyncio.gather(*(give_up_and_ask_the_other(name, *next(orders)) for name in names))
        assert [getattr(handle, "is_live", handle) for handle in handles] == [True] * len(names)
        owner.node.isolate(set())


@all_proofs
async def test_a_request_that_reaches_the_owner_after_its_binding_loses(proofs):
    async with servers() as (winner, loser, _):
        await winner.login()
        with slow_requests(loser) as requests:
            call = asyncio.create_task(loser.reconnect(**proofs[1]))
            await until(lambda: requests)
            handle = await winner.reconnect(**proofs[0])
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
            await call
        assert handle.is_live
        assert await loser.reconnect(**proofs[1]), "the loser's proof was spent"


@all_proofs
async def test_a_loser_is_refused_however_late_its_request_is(proofs):
    async with servers() as (winner, loser, _):
        await winner.login()
        with slow_requests(loser) as requests:
            call = asyncio.create_task(loser.reconnect(**proofs[1]))
            await until(lambda: requests)
            handle = await winner.reconnect(**proofs[0])
            await asyncio.sleep(2)
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
            await call
        assert handle.is_live


async def test_a_loser_whose_request_is_lost_does_not_take_a_migration_for_its_answer():
    async with servers() as (winner, loser, _):
        await winner.login()
        with slow_requests(loser) as requests:
            call = asyncio.create_task(loser.reconnect(counter=9))
            await until(lambda: requests)
            requests.clear()
            handle = await winner.reconnect(counter=1)
            session = await winner.node.get(handle.session_id)
            await winner.node.migrate(session.session_id, expected_version=session.state_version, to=loser.id)
            with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
                await call
        assert await loser.reconnect(counter=9), "the loser's proof was spent"


async def test_only_a_reconnect_says_which_spent_proofs_it_saw():
    async with servers() as (first, second, _):
        seen = []
        for server in (first, second):
            exchange = server.node._runtime.core.exchange
            exchange.on_hand_over = partial(note_request, seen, exchange.on_hand_over)
        await first.login()
        await asyncio.sleep(0.01)  # A login in the same millisecond would be refused once, and ask again.
        await second.login()
        await first.reconnect(token=b"first")
        await second.reconnect(counter=ops.NUMBER_MAX - 1)
        await first.reconnect(counter=ops.NUMBER_MAX)
        await second.reconnect(token=b"second")
        await first.node.create("bob", binding=address())
        await second.node.attach("bob", binding=address(), nonce=1, timeout_ms=PATIENCE_MS, create=True)
        assert seen == [None, 0, 1, ops.NUMBER_MAX, ops.NUMBER_MAX + 1, None]


def note_request(seen, hand_over, peer_id, request, answer):
    seen.append(request.spent_proofs)
    hand_over(peer_id, request, answer)


@all_proofs
async def test_a_client_that_loses_to_its_own_earlier_request_needs_one_more(waiting_after_read, proofs):
    async with servers() as (earlier, later, owner):
        await owner.login()
        waiting_after_read.nodes = {later.id}
        retry = asyncio.create_task(later.reconnect(**proofs[1]))
        await waiting_after_read.have_read(later)
        abandoned = await earlier.reconnect(**proofs[0])
        await later.host.get("alice")
        waiting_after_read.nodes = frozenset()
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
            await retry
        assert await later.reconnect(counter=3) and not abandoned


@all_proofs
async def test_a_call_that_begins_after_the_binding_with_an_old_session_is_a_move_only_with_a_counter(proofs):
    async with servers() as (first, second, owner):
        old = (await owner.login()).session
        earlier = await first.host.reconnect(old, binding=address(), timeout_ms=PATIENCE_MS, **proofs[0])
        later = second.host.reconnect(old, binding=address(), timeout_ms=PATIENCE_MS, **proofs[1])
        if "counter" in proofs[1]:
            assert await later and not earlier
        else:
            with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
                await later
            assert earlier.is_live


@all_proofs
async def test_a_second_request_at_one_node_takes_its_turn_only_with_a_counter(waiting_after_read, proofs):
    async with servers() as (server, owner, _):
        await owner.login()
        with held(server, ops.take) as bindings:
            first = asyncio.create_task(server.reconnect(**proofs[0]))
            await bindings.wait()
            second = asyncio.create_task(server.reconnect(**proofs[1]))
            await until(lambda: len(waiting_after_read.readers) == 2)
        if "counter" in proofs[1]:
            assert (await second).is_live and (await first).reason == "REPLACED"
        else:
            with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
                await second
            assert (await first).is_live


@pytest.mark.parametrize("proof", PROOFS["a token, then a counter"], ids=["token", "counter"])
@pytest.mark.parametrize("change", ["save", "renewal", "migration", "drain", "takeover"])
async def test_no_other_change_during_a_call_is_a_conflict(waiting_after_read, change, proof):
    async with servers(settings={"timing": SHORT_LEASE}, reaches_clients=True) as (owner, caller, third):
        handle = await owner.login()
        version = handle.session.state_version
        waiting_after_read.nodes = {caller.id}
        call = asyncio.create_task(caller.reconnect(**proof))
        await waiting_after_read.have_read(caller)
        match change:
            case "save":
                await handle.save(b"quota")
            case "renewal":
                await owner.node.renew("alice", expected_version=version)
            case "migration":
                await owner.node.migrate("alice", to=third.id, expected_version=version)
                await third.arrival()
            case "drain":
                await owner.node.drain()
            case "takeover":
                async with cut_off(owner, third):
                    await third.node.failover_all(owner.id)
        await caller.host.get("alice")
        waiting_after_read.nodes = frozenset()
        assert (await call).is_live


async def test_a_call_that_times_out_behind_a_takeover_reports_no_conflict():
    async with servers(settings={"timing": SHORT_LEASE}) as (owner, caller, heir):
        version = (await owner.login()).session.state_version
        async with cut_off(owner, caller):
            with held(caller, ops.take) as takes:
                call = asyncio.create_task(caller.reconnect(counter=1, timeout_ms=2_000))
                await takes.wait()
                await heir.node.failover("alice", expected_version=version)
                await asyncio.sleep(2.1)
            with pytest.raises(Rejected, match="OWNER_STILL_LIVE"):
                await call


@all_proofs
async def test_a_winner_that_fails_before_it_binds_does_not_lock_the_client_out(proofs):
    async with servers() as (winner, other, owner):
        await owner.login()
        with held(winner, ops.take) as takes:
            call = asyncio.create_task(winner.reconnect(**proofs[0]))
            await takes.wait()
            rival = await other.reconnect(**proofs[1])
        with pytest.raises((Rejected, OutcomeUnknown)):
            await call
        assert rival.is_live


async def test_a_call_that_waits_behind_a_slow_migration_meets_no_conflict():
    async with servers() as (owner, caller, third):
        version = (await owner.login()).session.state_version
        with held(owner, ops.freeze) as freezes:
            move = asyncio.create_task(owner.node.migrate("alice", to=third.id, expected_version=version))
            await freezes.wait()
            call = asyncio.create_task(caller.reconnect(counter=1))
            await asyncio.sleep(2 * RELEASE_MAX_S)
        await move
        assert (await call).is_live


async def test_a_loser_whose_request_is_in_doubt_does_not_follow_a_later_call_at_its_node(waiting_after_read):
    async with servers() as (winner, server, _):
        await winner.login()
        exchange = server.node._runtime.core.exchange

        def lose_request(owner, request, deliver):
            del exchange.ask_hand_over
            waiting_after_read.nodes = {server.id}
            deliver(None)

        exchange.ask_hand_over = lose_request
        loser = asyncio.create_task(server.reconnect(token=b"loser"))
        await until(lambda: len(waiting_after_read.readers) == 2)
        await winner.reconnect(token=b"winner")
        later = await server.node.attach("alice", binding=address(), nonce=1, timeout_ms=PATIENCE_MS, create=True)
        waiting_after_read.nodes = frozenset()
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
            await loser
        assert (await server.node.get("alice")).binding == later.binding


async def test_a_loser_that_has_missed_the_events_in_a_snapshot_still_sees_its_rival(waiting_after_read):
    async with servers() as (winner, loser, _):
        await winner.login()
        waiting_after_read.nodes = {loser.id}
        call = asyncio.create_task(loser.reconnect(token=b"second"))
        await waiting_after_read.have_read(loser)
        runtime = loser.node._runtime
        runtime.registry.note_events = lambda events: None
        handle = await winner.reconnect(token=b"first")
        await loser.host.get("alice")
        runtime.core.raft.snapshots_installed += 1
        waiting_after_read.nodes = frozenset()
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
            await call
        assert handle.is_live


async def test_the_request_of_a_canceled_call_does_not_let_its_twin_pass():
    async with servers() as (winner, loser, _):
        await winner.login()
        exchange = loser.node._runtime.core.exchange
        ask = exchange.ask_hand_over

        def ask_twice(owner, request, deliver):
            ask(owner, request._replace(number=next(exchange.hand_over_numbers)), lambda _answer: None)
            ask(owner, request, deliver)

        exchange.ask_hand_over = ask_twice
        with held(winner, ops.reconnect) as bindings:
            winning = asyncio.create_task(winner.reconnect(token=b"first"))
            await bindings.wait()
            losing = asyncio.create_task(loser.reconnect(counter=1))
            await until(lambda: winner.node._runtime.hand_overs.count)
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
            await losing
        assert (await winning).is_live
