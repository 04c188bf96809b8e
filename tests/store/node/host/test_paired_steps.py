"""The steps of a move share commits, and tell the truth if they are split, reordered, refused or cancelled."""

import asyncio

import pytest

from raftstore import OutcomeUnknown, Reason, SessionState, Unavailable
from raftstore.protocol import ops
from raftstore.store.ownership.events import event_as_dict
from raftstore.testing.waiting import until
from tests.store.node.host.held_commits import held
from tests.store.node.host.rig import both_hosts, cut_off, is_in_state, refusal_of, rejections, servers

pytestmark = pytest.mark.usefixtures("without_tls")
first_steps = pytest.mark.parametrize("op", [ops.freeze, ops.resume, ops.terminate], ids=lambda op: op.name)
second_steps = pytest.mark.parametrize("op", [ops.transfer, ops.reconnect, ops.login], ids=lambda op: op.name)


def watch_entries(server):
    """Return a function that lists alice's operations in each log entry that has had any since.

    A leader announces a commit before it applies the entry, so both ends run on its loop.
    """
    entries, bindings = [], server.node._runtime.bindings
    note_events = bindings.note_events

    def note(events):
        if names := [line["op"] for line in map(event_as_dict, events) if line["session_id"] == "alice"]:
            entries.append(names)
        note_events(events)

    server.node._call(lambda _: setattr(bindings, "note_events", note))
    return lambda: server.node._call(lambda _: list(entries))


async def first_login(server):
    """The machine refuses a second life in the same millisecond, and commits take no time on the virtual clock."""
    handle = await server.login(value=b"first")
    await asyncio.sleep(0.01)
    return handle


def begin_call_with(op, server):
    is_login = op in (ops.terminate, ops.login)
    return asyncio.create_task(server.login(value=b"first") if is_login else server.reconnect(counter=1))


@both_hosts
@pytest.mark.parametrize("last_value", [None, b"last"])
async def test_a_roam_takes_two_log_entries_and_a_last_value_its_own(last_value, is_worker):
    async with servers(on_release=lambda _: last_value, is_worker=is_worker) as (old, new, leader):
        await first_login(old)
        entries = watch_entries(leader)
        assert (await new.reconnect(counter=1)).value == (last_value or b"first")
        assert await old.login()
        leave = [["set_value"]] * bool(last_value) + [["freeze", "transfer"]]
        assert entries() == [*leave, ["resume", "reconnect"], *leave, ["terminate", "login"]]


@both_hosts
async def test_a_takeover_takes_one_log_entry(is_worker):
    async with servers(is_worker=is_worker) as (lost, new, leader):
        await first_login(lost)
        async with cut_off(lost, new):
            entries = watch_entries(leader)
            handle = await new.reconnect(counter=1)
            assert handle.value == b"first" and entries() == [["failover", "reconnect"]]


async def test_a_takeover_whose_steps_are_reordered_binds_once():
    async with servers() as (lost, new, _):
        previous = await first_login(lost)
        async with cut_off(lost, new):
            with held(new, ops.failover) as commits:
                call = begin_call_with(ops.failover, new)
                await until(lambda: rejections(new.node))
                await commits.let_through()
            assert (await call).session.state_version == previous.session.state_version + 2


async def test_a_takeover_loses_to_one_that_commits_first():
    async with servers() as (lost, loser, winner):
        await first_login(lost)
        async with cut_off(lost, loser):
            with held(loser, ops.failover, ops.reconnect) as commits:
                call = asyncio.create_task(loser.reconnect(token=b"the loser's token"))
                await commits.wait()
                handle = await winner.reconnect(token=b"the winner's token")
            assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT and handle


async def test_a_migration_takes_single_steps():
    async with servers() as (old, new, leader):
        await first_login(old)
        entries = watch_entries(leader)
        await old.node.migrate("alice", expected_version=1, to=new.id)
        assert entries() == [["freeze"], ["transfer"]]


@pytest.mark.parametrize("op", [ops.resume, ops.terminate], ids=lambda op: op.name)
async def test_a_session_that_returns_to_its_unreleased_handle_takes_single_steps(op, monkeypatch):
    may_finish = asyncio.Event()

    async def on_release(handle):
        if handle is first:
            await may_finish.wait()

    monkeypatch.setattr("raftstore.store.node.serving.dispatch.RELEASE_MAX_S", 60)
    async with servers(on_release=on_release) as (home, away, leader):
        first = await home.login()
        async with cut_off(home, away):
            await away.reconnect(token=b"single-use token")
        entries = watch_entries(leader)
        call = begin_call_with(op, home)
        await until(entries)
        await asyncio.sleep(1)
        assert not call.done()
        may_finish.set()
        assert await call
        assert entries()[1] == [op.name]


async def test_a_session_that_is_already_being_given_up_takes_single_steps():
    async with servers() as (old, new, leader):
        await first_login(old)
        old.node._call(lambda runtime: runtime.owned.begin_giving_up("alice"))  # as an undecided freeze leaves it
        entries = watch_entries(leader)
        assert await new.reconnect(counter=1)
        assert entries() == [["freeze"], ["transfer"], ["resume", "reconnect"]]


async def test_a_freeze_that_is_known_to_fail_goes_alone():
    async with servers(on_release=lambda _: asyncio.sleep(2.9)) as (old, new, leader):
        await first_login(old)
        with pytest.raises(OutcomeUnknown):
            await new.reconnect(counter=1, timeout_ms=500)
        await asyncio.sleep(0.1)
        await leader.login("bob")  # Now the log has passed the request's deadline.
        await is_in_state(old, SessionState.RECOVERING)
        assert rejections(old.node) == 1


@first_steps
async def test_a_second_step_that_overtakes_the_first_is_repeated(op):
    async with servers() as (old, new, _):
        previous = await first_login(old)
        await new.node.get("alice")  # Otherwise a login there would first try to create the session.
        proposer = old if op is ops.freeze else new
        with held(proposer, op) as commits:
            call = begin_call_with(op, new)
            await until(lambda: rejections(proposer.node))
            await commits.let_through()
        handle = await call
        assert handle and not previous and handle.value == b"first"
        assert handle.session.state_version == previous.session.state_version + 4
        assert rejections(old.node) + rejections(new.node) == 1


@second_steps
async def test_a_second_step_that_the_node_refuses_is_repeated(op):
    async with servers() as (old, new, _):
        await first_login(old)
        with held(old if op is ops.transfer else new, op) as commits:
            call = begin_call_with(op, new)
            await commits.refuse()
        assert await call


@pytest.mark.parametrize("op", [ops.resume, ops.reconnect, ops.terminate, ops.login], ids=lambda op: op.name)
async def test_one_undecided_step_makes_the_outcome_unknown(op):
    async with servers() as (old, new, _):
        await first_login(old)
        await old.node.migrate("alice", expected_version=1, to=new.id)
        with held(new, op) as commits:
            call = begin_call_with(op, new)
            await commits.time_out()
            with pytest.raises(OutcomeUnknown) as unknown:
                await call
        assert unknown.value.op_id.seq == 0


@pytest.mark.parametrize("op", [ops.resume, ops.terminate], ids=lambda op: op.name)
async def test_a_pair_without_any_effect_is_refused(op):
    async with servers() as (old, new, _):
        await first_login(old)
        moved = await old.node.migrate("alice", expected_version=1, to=new.id)
        with held(new, op) as commits:
            call = begin_call_with(op, new)
            await commits.refuse()
            with pytest.raises(Unavailable, match="OVERLOADED"):
                await call
        assert await new.node.get("alice") == moved


@pytest.mark.parametrize("op", [ops.reconnect, ops.login], ids=lambda op: op.name)
async def test_the_binding_of_a_cancelled_pair_is_not_served(op):
    async with servers() as (old, new, _):
        await first_login(old)
        runtime = new.node._runtime
        submit = runtime.submit

        def submit_and_cancel(ticket):
            submit(ticket)
            if ticket.request.op is op:
                asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)

        runtime.submit = submit_and_cancel
        await asyncio.wait([begin_call_with(op, new)])
        await is_in_state(new, SessionState.RECOVERING)
        assert (await new.node.get("alice")).reason == "LATE_COMMIT" and not new.node.owns("alice")


@pytest.mark.parametrize("is_elsewhere", [False, True], ids=["here", "elsewhere"])
async def test_a_reconnect_continues_as_soon_as_the_previous_write_is_decided(is_elsewhere, monkeypatch):
    async with servers() as (old, new, _):
        previous = await old.login()
        with held(old, ops.set_value) as commits, monkeypatch.context() as patch:
            patch.setattr("raftstore.store.node.intake.waiting.POLL_S", 600)
            save = asyncio.create_task(previous.save(b"saved"))
            await commits.wait()
            call = begin_call_with(ops.reconnect, new if is_elsewhere else old)
            await previous.wait_ended()
            await commits.let_through()
            await save
            await until(call.done)
        assert call.result().value == b"saved"
