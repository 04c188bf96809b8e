"""What a call remembers of one attempt must not undo a change that was acknowledged before the next one.

Each test delays a call's first operation, and changes the session meanwhile. The cluster then rejects that operation,
and the call tries again.
"""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import pytest

from raftstore import OutcomeUnknown, Reason, Session, SessionState
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import arrive_late, delayed, held
from tests.node.handles.rig import PATIENCE_MS, SHORT_LEASE, address, both_hosts, cut_off, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")

HOUR_MS = 3_600_000
WITH_SHORT_LEASE = {"timing": SHORT_LEASE}


@asynccontextmanager
async def serving_alice(**options):
    """Yield the owner, the server of the call, and a third one. Only the first release has a last value."""
    last_values = iter([b"last"])
    options = {"on_release": lambda _: next(last_values, None), "reaches_clients": True} | options
    async with servers(**options) as (owner, caller, third):
        await owner.login(value=b"first")
        yield owner, caller, third


def attach(server, **options):
    return server.node.attach("alice", binding=address(), timeout_ms=PATIENCE_MS, **options)


def end(server):
    return server.host.end("alice", reason="QUOTA", timeout_ms=PATIENCE_MS)


def isolate(server):
    server.node.isolate(set(server.node.config.node_ids))


async def version_at(server):
    return (await server.node.get("alice")).state_version


async def move(owner, to):
    """Move the session without spending a proof, and return its next handle."""
    await owner.node.migrate("alice", expected_version=await version_at(owner), to=to.id)
    return await to.arrival()


async def saved(handle):
    await handle.save(b"saved")
    return handle


# --- Each change waits until the owner has kept the session, and returns the handle that has saved. -------------------
async def save(owner, third):
    return await saved(await owner.arrival())


async def save_elsewhere(owner, third):
    await owner.arrival()
    return await saved(await move(owner, third))


async def save_after_a_return(owner, third):
    await save_elsewhere(owner, third)
    return await move(third, owner)


async def save_before_an_outage(owner, third):
    handle = await save(owner, third)
    isolate(owner)
    await asyncio.sleep(2 * SHORT_LEASE["lease_ttl_ms"] / 1_000)
    return handle


each_change = pytest.mark.parametrize("change", [save, save_elsewhere, save_after_a_return, save_before_an_outage])


# --- a release and its last value -------------------------------------------------------------------------------------
@both_hosts
@each_change
async def test_a_reconnect_begins_with_what_was_saved_since_its_first_release(change, is_worker):
    async with serving_alice(settings=WITH_SHORT_LEASE, is_worker=is_worker) as (owner, caller, third):
        async with delayed(caller, ops.take, caller.reconnect(counter=1)) as call:
            between = await change(owner, third)
        handle = call.result()
        assert handle and not between
        assert (handle.value, handle.epoch) == (b"saved", between.epoch + 1)


@each_change
async def test_an_attach_begins_with_what_was_saved_since_its_first_release(change):
    """`expected_epoch` counts only when the call starts."""
    async with serving_alice(settings=WITH_SHORT_LEASE) as (owner, caller, third):
        async with delayed(caller, ops.take, attach(caller, nonce=1, expected_epoch=1)) as call:
            between = await change(owner, third)
        assert not between
        assert (call.result().value, call.result().epoch) == (b"saved", between.epoch + 1)


@each_change
@pytest.mark.parametrize("op", [ops.replace, ops.end], ids=["login", "end"])
async def test_a_call_that_ends_the_life_waits_for_the_release_of_the_newest_handle(op, change):
    released = []

    async def on_release(handle):
        await asyncio.sleep(0.1)
        released.append(handle)

    async with serving_alice(settings=WITH_SHORT_LEASE, on_release=on_release) as (owner, caller, third):
        async with delayed(caller, op, caller.login() if op is ops.replace else end(caller)) as call:
            between = await change(owner, third)
        assert call.result() and between in released


async def test_a_release_that_the_callers_replica_has_missed_is_not_used_for_a_later_version():
    """The first release saves, and so makes a version that the caller sees only after the owner has kept it."""
    released = []

    async def on_release(handle):
        released.append(handle)
        if len(released) == 1:
            caller.node.isolate({leader.id})
            await handle.save(b"in the release")
            return b"last"
        return None

    async with serving_alice(on_release=on_release) as (owner, caller, leader):
        call = asyncio.create_task(caller.reconnect(counter=1))
        between = await save(owner, leader)
        caller.node.isolate(set())
        assert (await call).value == b"saved"
        assert released[1:] == [between]


async def test_a_last_value_outranks_a_save_that_commits_between_two_attempts():
    """That value was stored already, so it would need no write if the save's outcome were known."""
    async with servers(on_release=lambda _: b"first") as (owner, caller, _):
        handle = await owner.login(value=b"first")
        with held(owner, ops.set_value) as saves:
            save = asyncio.create_task(handle.save(b"earlier"))
            await saves.time_out()
            with pytest.raises(OutcomeUnknown):
                await save
            late = saves.tickets.pop()
        async with delayed(caller, ops.take, caller.reconnect(counter=1)) as call:
            assert (await arrive_late(owner, late)).value == b"earlier"
        assert call.result().value == b"first"


async def test_a_keep_that_has_lost_to_the_take_overwrites_no_save():
    async with serving_alice() as (owner, caller, _):
        with held(owner, ops.keep) as keeps:
            async with delayed(caller, ops.take, caller.reconnect(counter=1)) as call:
                await keeps.wait()
            handle = await saved(call.result())
            await keeps.let_through()
            await asyncio.sleep(1)
            assert keeps.sent == [b"last"]
        assert handle and (await owner.node.get("alice")).value == b"saved"


# --- the life ---------------------------------------------------------------------------------------------------------
async def log_in_again(owner, at):
    await owner.arrival()
    return await at.login(value=b"next life")


async def is_untouched(handle, server):
    return handle and await server.node.get("alice") == handle.session


at_either = pytest.mark.parametrize("is_elsewhere", [False, True], ids=["at the owner", "elsewhere"])


@both_hosts
@at_either
async def test_a_reconnect_leaves_a_life_alone_that_began_since_its_first_attempt(is_elsewhere, is_worker):
    async with serving_alice(is_worker=is_worker) as (owner, caller, third):
        async with delayed(caller, ops.take, caller.reconnect(counter=1)) as call:
            later = await log_in_again(owner, third if is_elsewhere else owner)
        assert await refusal_of(call) is Reason.SESSION_TERMINATED
        assert await is_untouched(later, third)


@at_either
async def test_an_attach_leaves_a_life_alone_that_began_since_its_first_attempt(is_elsewhere):
    async with serving_alice() as (owner, caller, third):
        async with delayed(caller, ops.take, attach(caller, nonce=1)) as call:
            later = await log_in_again(owner, third if is_elsewhere else owner)
        assert await refusal_of(call) is Reason.SESSION_TERMINATED
        assert await is_untouched(later, third)


async def test_an_attach_does_not_revive_a_life_that_began_and_ended_since_its_first_attempt():
    async with servers() as (caller, other, _):
        async with delayed(caller, ops.create, attach(caller, create=True)) as call:
            await (await other.login()).logout()
        assert await refusal_of(call) is Reason.SESSION_TERMINATED
        assert (await other.node.get("alice")).state is SessionState.TERMINATED


@both_hosts
@at_either
async def test_an_end_leaves_a_life_alone_that_began_since_its_first_attempt(is_elsewhere, is_worker):
    async with serving_alice(is_worker=is_worker) as (owner, caller, third):
        async with delayed(caller, ops.end, end(caller)) as call:
            later = await log_in_again(owner, third if is_elsewhere else owner)
        assert call.result() is True
        assert await is_untouched(later, third)


async def test_an_end_does_not_take_its_first_release_for_the_stop_of_a_later_handle():
    """An operator ends the session, and its owner does not hear of that."""
    async with serving_alice() as (owner, caller, third):
        async with delayed(caller, ops.end, end(caller)) as call:
            between = await owner.arrival()
            isolate(owner)
            await third.node.terminate("alice", expected_version=await version_at(third), operator=True)
            assert between
        assert call.result() is True and not between


@pytest.fixture(params=["new id", "ended id"])
async def before_a_login(request):
    """Return two servers, and the operation with which a login begins."""
    async with servers() as (caller, other, _):
        if request.param == "ended id":
            await (await other.login()).logout()
            await caller.node.get("alice")
        yield caller, other, ops.create if request.param == "new id" else ops.login


async def test_a_login_replaces_a_life_that_began_since_its_first_attempt(before_a_login):
    caller, other, op = before_a_login
    async with delayed(caller, op, caller.login()) as call:
        between = await other.login(value=b"theirs")
    assert call.result() and not between
    assert (call.result().value, call.result().epoch) == (None, between.epoch + 1)


async def test_a_claim_leaves_a_life_alone_that_began_since_its_first_attempt(before_a_login):
    caller, other, op = before_a_login
    async with delayed(caller, op, caller.login(replace=False)) as call:
        between = await other.login()
    assert await refusal_of(call) is Reason.SESSION_EXISTS
    assert await is_untouched(between, other)


async def test_a_claim_leaves_an_abandoned_life_alone_whose_client_has_returned_since():
    settings = WITH_SHORT_LEASE | {"sessions": {"reattach_window_ms": 1_000}}
    async with servers(settings=settings) as (lost, caller, third):
        await lost.login()
        async with cut_off(lost, caller):
            await asyncio.sleep(2)
            async with delayed(caller, ops.terminate, caller.login(replace=False)) as call:
                between = await third.reconnect(counter=1)
            assert await refusal_of(call) is Reason.SESSION_EXISTS
            assert await is_untouched(between, third)


# --- the proof --------------------------------------------------------------------------------------------------------
@both_hosts
@pytest.mark.parametrize(
    ("own", "rivals"),
    [
        ({"counter": 5}, {"counter": 5}),
        ({"counter": 5}, {"counter": 2}),
        ({"token": b"one"}, {"token": b"one"}),
        ({"token": b"one"}, {"token": b"two"}),
    ],
    ids=["same counter", "lower counter", "same token", "other token"],
)
async def test_a_reconnect_loses_to_a_proof_that_was_spent_since_its_first_attempt(own, rivals, is_worker):
    async with serving_alice(is_worker=is_worker) as (owner, caller, third):
        async with delayed(caller, ops.take, caller.reconnect(**own)) as call:
            await owner.arrival()
            winner = await owner.reconnect(**rivals)
        assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT
        assert await is_untouched(winner, third)


@pytest.mark.parametrize("is_rebuilt", [False, True], ids=["as read", "rebuilt"])
async def test_a_reconnect_loses_to_a_client_that_has_roamed_and_returned_since(is_rebuilt):
    async with serving_alice() as (owner, caller, third):
        session = await caller.host.get("alice")
        reconnect = caller.host.reconnect(Session(*session) if is_rebuilt else session, binding=address(), counter=9)
        async with delayed(caller, ops.take, reconnect) as call:
            await third.reconnect(counter=1)
            winner = await owner.reconnect(counter=2)
        assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT
        assert await is_untouched(winner, third)


async def test_a_token_with_a_rebuilt_session_survives_a_new_epoch_since_its_first_attempt():
    async with serving_alice() as (owner, caller, third):
        reconnect = caller.host.reconnect(Session(*await caller.host.get("alice")), binding=address(), token=b"one")
        async with delayed(caller, ops.take, reconnect) as call:
            await save(owner, third)
        assert call.result().value == b"saved"


@pytest.mark.parametrize("nonce", [5, 6], ids=["same", "higher"])
async def test_an_attach_loses_to_a_nonce_that_was_spent_since_its_first_attempt(nonce):
    async with serving_alice() as (_, caller, third):
        async with delayed(caller, ops.take, attach(caller, nonce=5)) as call:
            winner = await third.reconnect(counter=nonce)
        assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT
        assert await is_untouched(winner, third)


# --- the verified value, and what the caller is told ------------------------------------------------------------------
@both_hosts
@pytest.mark.parametrize("option", [{"value": b"new"}, {"if_unchanged": True}], ids=["value", "if_unchanged"])
async def test_a_reconnect_compares_the_value_again_in_its_next_attempt(option, is_worker):
    """The first attempt has ended a handle, so the call must not claim that it had no effect."""
    async with serving_alice(on_release=None, is_worker=is_worker) as (owner, caller, third):
        async with delayed(caller, ops.take, caller.reconnect(counter=1, **option)) as call:
            between = await save(owner, third)
        with pytest.raises(OutcomeUnknown, match="VERSION_MISMATCH"):
            await call
        assert await is_untouched(between, third)
        assert (await caller.reconnect(counter=1)).value == b"saved"


async def test_the_refusal_of_an_earlier_owner_does_not_end_a_call():
    """The owner declines, because it has released the session for an end. That end is then given up."""
    async with serving_alice() as (owner, caller, ender):
        with held(ender, ops.end) as ends:
            ending = asyncio.create_task(end(ender))
            await ends.wait()
            call = asyncio.create_task(caller.reconnect(counter=1))
            await asyncio.sleep(0.5)
            assert not call.done()
            ending.cancel()
            assert (await call).value == b"last"
        assert await is_untouched(call.result(), owner)


async def test_a_forced_end_does_not_hold_a_veto_against_the_next_owner():
    vetoes, states = [RuntimeError("not now")], []

    async def on_release(_):
        if vetoes:
            raise vetoes.pop()
        states.append((await third.node.get("alice")).state)

    async with servers(on_release=on_release) as (owner, caller, third):
        await owner.login()
        async with delayed(caller, ops.terminate, caller.node.end("alice", force=True)) as call:
            between = await third.reconnect(counter=1)
            states.clear()
        assert call.result() is True and not between
        assert states == [SessionState.ATTACHED]  # An override would have ended the session before its release.


# --- a handle's writes ------------------------------------------------------------------------------------------------
@both_hosts
@pytest.mark.parametrize("op", [ops.set_value, ops.terminate], ids=["save", "logout"])
async def test_a_write_leaves_a_session_alone_that_has_roamed_and_returned_since(op, is_worker):
    async with servers(settings=WITH_SHORT_LEASE, is_worker=is_worker) as (owner, other, _):
        handle = await owner.login(value=b"first")
        write = partial(handle.save, b"stale") if op is ops.set_value else handle.logout
        async with delayed(owner, op, write(timeout_ms=PATIENCE_MS)) as call:
            async with cut_off(owner, other):
                await saved(await other.reconnect(counter=1))
            returned = await other.node.migrate("alice", expected_version=await version_at(other), to=owner.id)
        assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT
        session = await other.node.get("alice")
        assert (session.value, session.state_version) == (b"saved", returned.state_version)


@pytest.mark.parametrize(
    ("keep_alive", "ttl_ms"), [(True, HOUR_MS), (None, 2_000)], ids=["a later expiry", "a deadline"]
)
async def test_a_renewal_leaves_a_ttl_alone_that_was_set_since_its_first_attempt(keep_alive, ttl_ms):
    async with servers(1, settings={"sessions": {"ttl_default_ms": 4_000}}, keep_alive=keep_alive) as (server,):
        handle = await server.login()
        with held(server, ops.renew) as renewals:
            await renewals.wait()
            between = asyncio.create_task(server.node.renew("alice", expected_version=1, ttl_ms=ttl_ms))
            await until(lambda: len(renewals.tickets) == 2)
            renewals.tickets.reverse()
            await renewals.let_through()
        await asyncio.sleep(0.5)
        assert handle and await server.node.get("alice") == await between
