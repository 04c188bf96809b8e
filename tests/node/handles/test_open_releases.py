"""The log does not know of a release for another node, so the owner holds the session until its version moves on."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from raftstore import OutcomeUnknown, RaftstoreError, Reason, SessionState
from raftstore.core.hand_over_messages import Declined, HandOverRequest, Released
from raftstore.core.proposals import Request
from raftstore.node.moves import hand_over as owner
from raftstore.node.serving import releaser
from raftstore.node.serving.departures import Cause, Phase
from raftstore.ownership.events import event_as_dict
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import delayed, held
from tests.node.handles.rig import SHORT_LEASE, address, both_hosts, cut_off, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.fixture
def patient_owner(monkeypatch):
    """An owner then keeps a released session only for a reason other than time."""
    monkeypatch.setattr(owner, "OFFER_MS", 600_000)
    monkeypatch.setattr(owner, "OFFER_MAX_MS", 600_000)
    monkeypatch.setattr(releaser, "OFFER_MAX_MS", 600_000)


@asynccontextmanager
async def roaming(server, op=ops.take, call=None):
    """The block runs while the server has a release, and its operation is on its way. Yields both."""
    with held(server, op) as commits:
        task = asyncio.create_task(call or server.reconnect(counter=1))
        await commits.wait()
        try:
            yield commits, task
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError, RaftstoreError):
                await task


async def ask(server, owner, **fields):
    """Send one request, as a node does that dies afterwards. Returns the owner's response."""
    responses, exchange = [], server.node._runtime.core.exchange
    request = HandOverRequest("alice", number=next(exchange.hand_over_numbers), **{"is_certain": True} | fields)
    server.node._call(
        lambda runtime: runtime.core.run_and_send(lambda: exchange.ask_hand_over(owner.id, request, responses.append))
    )
    await until(lambda: responses)
    return responses[0]


def events_of(server, op):
    events = server.node._call(lambda runtime: runtime.core.replica.recent_events.after(0, 1_000))
    return [line for line in map(event_as_dict, events) if line["op"] == op]


# --- when a release closes ------------------------------------------------------------------------------------------
async def test_an_owner_serves_again_only_once_its_keep_has_committed():
    async with servers(reaches_clients=True) as (old, new, _):
        await old.login()
        with held(old, ops.keep) as keeps:
            async with roaming(new) as (takes, call):
                await keeps.wait()
                await asyncio.sleep(1)
                assert not old.node.owns("alice") and not old.arrived
                await takes.let_through()
                assert await call and not old.node.owns("alice")


async def test_a_take_that_comes_after_the_keep_is_refused():
    async with servers(reaches_clients=True) as (old, new, _):
        await old.login()
        async with roaming(new) as (takes, _):
            [late] = takes.tickets
            arrived = await old.arrival()
            await takes.let_through()
            assert late.answer.reason is Reason.VERSION_MISMATCH and not new.node.owns("alice")
            assert arrived.epoch == 2


async def test_a_release_stays_open_across_a_gap_in_the_lease(patient_owner):
    async with servers(reaches_clients=True, settings={"timing": SHORT_LEASE}) as (old, new, _):
        await old.login()
        async with roaming(new) as (takes, call):
            async with cut_off(old, new):
                pass
            await asyncio.sleep(1)
            assert not old.node.owns("alice")
            await takes.let_through()
            assert await call


# --- the owner's own operations -------------------------------------------------------------------------------------
async def test_the_owner_cannot_void_its_release(patient_owner):
    async with servers() as (old, new, _):
        await old.node.create("alice", binding=address())
        async with roaming(new) as (takes, call):
            assert (await old.node.get("alice")).state is SessionState.ATTACHED
            attempts = (
                old.node.reattach("alice", expected_version=1, binding=address()),
                old.node.set_value("alice", expected_version=1, value=b"late"),
                old.node.renew("alice", expected_version=1, ttl_ms=60_000),
                old.node.attach("alice", binding=address(), timeout_ms=200),
            )
            assert {await refusal_of(attempt) for attempt in attempts} == {Reason.SESSION_FROZEN}
            await takes.let_through()
            assert await call


async def test_the_owner_explains_an_open_release(patient_owner):
    async with servers() as (old, new, _):
        await old.login()
        async with roaming(new):
            found = old.node.explain("alice")
            assert (found["reattach_here"], found["reason"]) == ("would be refused", Reason.SESSION_FROZEN)
            assert found["unserved"] == f"{old.id} has released it for {new.id}, which has not taken it yet"


async def test_a_drain_waits_for_the_take(patient_owner):
    released = []
    async with servers(on_release=released.append) as (old, new, _):
        await old.login()
        async with roaming(new) as (takes, call):
            drain = asyncio.create_task(old.node.drain())
            await asyncio.sleep(0.5)
            await takes.let_through()
            assert await call and (await drain)["failed"] == 0
        assert len(released) == 1 and not events_of(new, "freeze") and not events_of(new, "move_in_bulk")


async def test_a_release_that_queues_behind_a_waking_hand_over_waits_for_the_take(patient_owner):
    """Both are woken by the end of an earlier release, and only one of them may begin."""
    async with servers() as (old, new, _):
        await old.login()
        runtime = old.node._runtime

        async def end_right_after_a_release():
            earlier = runtime.departures.queue("alice", Cause.MIGRATION)
            earlier.phase = Phase.RELEASING  # It stands in the way, but leaves the handle live.
            await until(lambda: earlier.waiting)
            asyncio.get_running_loop().call_soon(runtime.departures.finish, earlier)
            await runtime.give_up(Request(ops.terminate, ("alice", 1, "QUOTA", False)))

        rival = asyncio.create_task(old.node._bridge.run(end_right_after_a_release()))
        await until(lambda: list(runtime.departures))
        async with roaming(new) as (takes, call):
            await asyncio.sleep(0.5)
            await takes.let_through()
            assert await call
        assert await refusal_of(rival) is Reason.OWNERSHIP_CONFLICT


@pytest.mark.parametrize("on_release", [None, lambda _: b"last"], ids=["no callback", "last value"])
async def test_a_stop_waits_for_the_take(on_release, patient_owner):
    async with servers(on_release=on_release) as (old, new, _):
        await old.login(policy="terminate", value=b"first")
        async with roaming(new) as (takes, call):
            stop = asyncio.create_task(old.node.stop())
            await asyncio.sleep(1)
            assert not stop.done()
            await takes.let_through()
            assert (await call).value == (b"last" if on_release else b"first")
            await stop


# --- the last value -------------------------------------------------------------------------------------------------
async def test_a_call_keeps_the_last_value_of_an_owner_that_it_has_lost(patient_owner):
    async with servers(on_release=lambda _: b"last", settings={"timing": SHORT_LEASE}) as (old, new, _):
        await old.login(value=b"first")
        async with roaming(new) as (takes, call), cut_off(old, new):
            expired = takes.tickets.pop()
            expired.request.deadline_ms = 1
            takes.tickets.append(expired)
            await takes.let_through()
            await takes.let_through()
            assert (await call).value == b"last"
            assert events_of(new, "take")[-1]["reason"] == "FAILOVER"


async def test_the_last_value_of_a_release_that_was_kept_overwrites_no_later_save():
    last_values = iter([b"last"])
    async with servers(on_release=lambda _: next(last_values, None), reaches_clients=True) as (old, new, _):
        await old.login(value=b"first")
        async with delayed(new, ops.take, new.reconnect(counter=1)) as call:
            kept = await old.arrival()
            assert kept.value == b"last"
            await kept.save(b"saved")
        assert call.result().value == b"saved"


@both_hosts
async def test_a_cancelled_call_gives_the_session_back_at_once(is_worker, patient_owner):
    may_end = asyncio.Event()

    async def on_release(_):
        await may_end.wait()
        return b"last"

    async with servers(on_release=on_release, reaches_clients=True, is_worker=is_worker) as (old, new, _):
        previous = await old.login(value=b"first")
        call = asyncio.create_task(new.node.attach("alice", binding=address(), nonce=1))
        await previous.wait_ended()
        call.cancel()
        await asyncio.sleep(0.1)
        may_end.set()
        assert (await old.arrival()).value == b"last"
        [kept] = events_of(old, "keep")
        assert (kept["event"], kept["reason"], kept["asked_by"]) == ("Thawed", "NOT_TAKEN", f"node:{new.id}")
        assert await new.reconnect(counter=1)


async def test_a_release_that_nobody_takes_is_kept_with_its_last_value():
    async with servers(on_release=lambda _: b"last", reaches_clients=True) as (old, new, _):
        await old.login(value=b"first")
        assert await ask(new, old) == Released(1, old.node._runtime.incarnation, b"last")
        assert (await old.arrival()).value == b"last"


async def test_an_abandoned_release_does_not_let_the_session_expire(patient_owner):
    async with servers(reaches_clients=True, keep_alive=True) as (old, new, _):
        await old.login(ttl_ms=3_000)
        await ask(new, old)
        await asyncio.sleep(4)
        assert await old.arrival()


async def test_each_request_extends_a_release_up_to_a_limit():
    async with servers() as (old, new, _):
        await old.login()
        responses = []
        for _ in range(8):
            responses.append(await ask(new, old))
            await asyncio.sleep(0.9)
        assert [response.version for response in responses[:7]] == [1] * 7
        assert responses[7] != responses[0]


@both_hosts
@pytest.mark.parametrize("is_elsewhere", [False, True], ids=["here", "elsewhere"])
async def test_one_retry_succeeds_after_a_last_value_has_failed_the_call(is_elsewhere, is_worker):
    last_values = iter([b"last", b"of the next handle"])
    options = {"on_release": lambda _: next(last_values, None), "reaches_clients": True, "is_worker": is_worker}
    async with servers(**options) as (old, new, _):
        caller = new if is_elsewhere else old
        await old.login(value=b"first")
        with pytest.raises(OutcomeUnknown, match="VERSION_MISMATCH"):
            await caller.reconnect(counter=1, value=b"new")
        assert (await caller.host.get("alice")).value == b"last"
        await asyncio.sleep(0.5)
        assert (await caller.reconnect(counter=1, value=b"new")).value == b"new"


# --- sharing a release ----------------------------------------------------------------------------------------------
async def test_of_two_nodes_with_one_release_the_second_is_refused(patient_owner):
    released = []
    async with servers(on_release=released.append) as (old, slow, quick):
        await old.login()
        async with roaming(slow) as (takes, loser):
            winner = await quick.reconnect(counter=2)
            await takes.let_through()
            assert await refusal_of(loser) is Reason.OWNERSHIP_CONFLICT
        assert winner and len(released) == 1


async def test_a_release_for_an_end_goes_only_to_another_end(patient_owner):
    async with servers() as (old, ender, other):
        handle = await old.login()
        async with roaming(ender, ops.end, ender.host.end("alice", reason="QUOTA")) as (ends, call):
            assert await refusal_of(other.reconnect(counter=1, timeout_ms=500)) is Reason.OWNER_STILL_LIVE
            assert isinstance(await ask(other, old, end_reason="BANNED"), Released)
            await ends.let_through()
            assert await call and handle.reason == "QUOTA"


async def test_a_request_that_is_withdrawn_in_the_queue_disturbs_nobody():
    async with servers() as (old, new, _):
        handle, runtime = await old.login(), old.node._runtime
        assert runtime.session_locks.take_if_free("alice")
        call = asyncio.create_task(new.reconnect(counter=1))
        await until(lambda: runtime.departures.find("alice", Cause.HAND_OVER))
        call.cancel()
        await until(lambda: not runtime.departures.find("alice", Cause.HAND_OVER).askers)
        runtime.session_locks.give_back("alice")
        await until(lambda: not runtime.departures.find("alice", Cause.HAND_OVER))
        assert handle


# --- messages -------------------------------------------------------------------------------------------------------
async def test_an_owner_responds_although_the_new_level_has_not_reached_it(monkeypatch):
    async with servers() as (old, new, _):
        await old.login()
        journal = old.node._runtime.core.raft.journal
        with monkeypatch.context() as patch:
            patch.setattr(type(journal), "level", property(lambda self: 4 if self is journal else 5), raising=False)
            assert isinstance(await ask(new, old), Released)


async def test_a_call_reminds_an_owner_whose_response_was_lost():
    released = []
    async with servers(on_release=released.append) as (old, new, _):
        await old.login()
        exchange = old.node._runtime.core.exchange

        def lose_first_response(peer_id, message, level=None):
            if message["type"] == "released":
                del exchange.send
            else:
                type(exchange).send(exchange, peer_id, message, level)

        exchange.send = lose_first_response
        assert await new.reconnect(counter=1)
        assert len(released) == 1 and not events_of(new, "keep")


async def test_a_reminder_begins_no_release():
    async with servers() as (old, new, _):
        handle = await old.login()
        assert isinstance(await ask(new, old, is_repeat=True), Declined) and handle
