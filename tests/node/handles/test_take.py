"""One operation brings a session from another node: `take`, `replace` or `end`."""

import asyncio
import json
import logging

import pytest

from raftstore import OutcomeUnknown, Reason, Session, SessionState
from raftstore.local import LocalNode
from raftstore.node.calls.call import Commit
from raftstore.node.handles.login import Login
from raftstore.node.handles.reconnect import Reconnect
from raftstore.ownership.events import event_as_dict
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.call_steps import before
from tests.node.handles.held_commits import held
from tests.node.handles.rig import Server, address, both_hosts, cut_off, is_in_state, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


def watch_entries(server):
    """Return a function that lists alice's operations in each log entry that has had any since.

    A leader announces a commit before it applies the entry, so both ends run on its loop.
    """
    entries, registry = [], server.node._runtime.registry
    note_events = registry.note_events

    def note(events):
        if names := [line["op"] for line in map(event_as_dict, events) if line["session_id"] == "alice"]:
            entries.append(names)
        note_events(events)

    server.node._call(lambda _: setattr(registry, "note_events", note))
    return lambda: server.node._call(lambda _: list(entries))


async def first_login(server):
    """The machine refuses a second life in the same millisecond, and commits take no time on the virtual clock."""
    handle = await server.login(value=b"first")
    await asyncio.sleep(0.01)
    return handle


@both_hosts
@pytest.mark.parametrize("last_value", [None, b"last"])
async def test_each_call_takes_one_operation(last_value, is_worker):
    async with servers(on_release=lambda _: last_value, is_worker=is_worker) as (old, new, leader):
        await first_login(old)
        entries = watch_entries(leader)
        assert (await new.reconnect(counter=1)).value == (last_value or b"first")
        assert await old.login()
        assert await new.host.end("alice")
        assert entries() == [["take"], ["replace", "replace"], ["end"]]


@both_hosts
async def test_a_takeover_takes_one_operation(is_worker):
    async with servers(is_worker=is_worker) as (lost, new, leader):
        await first_login(lost)
        async with cut_off(lost, new):
            entries = watch_entries(leader)
            assert (await new.reconnect(counter=1)).value == b"first"
            assert entries() == [["take"]]


async def test_an_attach_takes_one_operation_with_its_nonce():
    async with servers(on_release=lambda _: b"last") as (old, new, leader):
        await first_login(old)
        entries, binding = watch_entries(leader), address()
        session = await new.node.attach("alice", binding=binding, nonce=5)
        assert (session.binding, session.value, entries()) == (binding, b"last", [["take"]])
        assert await refusal_of(old.node.attach("alice", binding=address(), nonce=5)) is Reason.REPLAY_DETECTED


async def test_a_session_that_was_moved_here_is_bound_in_one_operation():
    async with servers() as (old, new, leader):
        handle = await first_login(old)
        await old.node.migrate("alice", expected_version=handle.session.state_version, to=new.id)
        entries = watch_entries(leader)
        assert await new.reconnect(counter=1)
        assert entries() == [["take"]]


async def test_a_take_expects_the_version_after_the_last_save():
    """The new node's replica does not show that version when the release arrives."""

    async def on_release(handle):
        await handle.save(b"saved")

    async with servers(on_release=on_release) as (old, new, leader):
        await first_login(old)
        entries = watch_entries(leader)
        assert (await new.reconnect(counter=1)).value == b"saved"
        assert entries() == [["set_value"], ["take"]]


@pytest.mark.parametrize("op", [ops.take, ops.replace], ids=lambda op: op.name)
async def test_the_binding_of_a_cancelled_call_is_not_served(op, monkeypatch):
    async with servers() as (old, new, _):
        await first_login(old)
        runtime = new.node._runtime
        submit, calls = runtime.submit, []

        async def note(call):
            calls.append(call)

        before(monkeypatch, Login if op is ops.replace else Reconnect, Commit, note)

        def submit_and_cancel(ticket):
            submit(ticket)
            if ticket.request.op is op:
                runtime.core.end_of_inputs()  # It is on its way before the call can withdraw its request.
                asyncio.get_running_loop().call_soon(runtime.driver.cancel, calls[0], asyncio.CancelledError())

        runtime.submit = submit_and_cancel
        await asyncio.wait([asyncio.create_task(new.login() if op is ops.replace else new.reconnect(counter=1))])
        await is_in_state(new, SessionState.RECOVERING)
        assert (await new.node.get("alice")).reason == "LATE_COMMIT" and not new.node.owns("alice")


async def test_a_take_without_a_decision_makes_the_outcome_unknown():
    async with servers() as (old, new, _):
        await first_login(old)
        with held(new, ops.take) as commits:
            call = asyncio.create_task(new.reconnect(counter=1))
            await commits.time_out()
            with pytest.raises(OutcomeUnknown):
                await call


async def test_an_overloaded_node_still_takes_what_was_released_for_it():
    async def on_release(_):
        new.node._runtime.core.why_storage_refuses = lambda: "the disk is slow"
        new.node._call(lambda runtime: runtime.core.ask_step())

    async with servers(on_release=on_release) as (old, new, _):
        await first_login(old)
        assert await new.login()


@pytest.mark.parametrize("is_elsewhere", [False, True], ids=["here", "elsewhere"])
async def test_a_reconnect_continues_as_soon_as_the_previous_write_is_decided(is_elsewhere, monkeypatch):
    async with servers() as (old, new, _):
        previous = await old.login()
        with held(old, ops.set_value) as commits, monkeypatch.context() as patch:
            patch.setattr("raftstore.node.requests.polling.POLL_S", 600)
            save = asyncio.create_task(previous.save(b"saved"))
            await commits.wait()
            call = asyncio.create_task((new if is_elsewhere else old).reconnect(counter=1))
            await previous.wait_ended()
            await commits.let_through()
            await save
            await until(call.done)
        assert call.result().value == b"saved"


@both_hosts
async def test_ordinary_calls_log_nothing_at_the_level_info(is_worker, caplog):
    async with servers(is_worker=is_worker) as (owner, other, _):
        with caplog.at_level(logging.INFO, "raftstore"):
            caplog.clear()
            await owner.login()
            await (await other.reconnect(counter=1)).close()
            await owner.login()
            await (await other.login()).logout()
            assert not caplog.records


@both_hosts
async def test_a_last_value_that_the_caller_has_read_and_replaced_is_not_lost(is_worker, caplog):
    async with servers(on_release=lambda _: b"first", is_worker=is_worker) as (old, new, _):
        await first_login(old)
        with caplog.at_level(logging.INFO, "raftstore"):
            caplog.clear()
            assert (await new.reconnect(counter=1, value=b"new")).value == b"new"
            await old.node.read_table()
            assert not caplog.records


async def test_roams_that_share_an_entry_log_nothing_at_the_level_info(caplog):
    names = [f"user-{number}" for number in range(20)]
    async with servers() as (owner, other, _):
        await asyncio.gather(*map(owner.login, names))
        with caplog.at_level(logging.INFO, "raftstore"):
            caplog.clear()
            await asyncio.gather(*(other.reconnect(name, counter=1) for name in names))
            await owner.node.read_table()
            assert not caplog.records


async def test_the_first_take_begins_an_audit_file_that_older_releases_refuse_by_its_version():
    async with servers() as (old, new, _):
        directory = new.node.config.node(new.id).audit_dir

        def versions():
            return [
                json.loads(path.read_bytes().partition(b"\n")[0])["audit"] for path in sorted(directory.glob("*.jsonl"))
            ]

        await first_login(old)
        await (await new.reconnect(counter=1)).logout()
        await new.node.stop()
        assert versions() == [5, 6]


# --- epochs ---------------------------------------------------------------------------------------------------------
@both_hosts
async def test_each_handle_has_a_higher_epoch(is_worker):
    async with servers(is_worker=is_worker, reaches_clients=True) as (owner, other, _):
        handles = [await first_login(owner), await owner.reconnect(counter=1), await owner.reconnect(token=b"t")]
        owner.node._call(lambda runtime: runtime.registry.end("alice", "LOOP_STALLED"))
        handles += [await owner.arrival(), await other.reconnect(counter=2)]
        assert [handle.epoch for handle in handles] == [1, 2, 3, 4, 5]
        assert [handle.reason for handle in handles[:2]] == ["REPLACED", "REPLACED"]


async def test_the_first_handle_after_a_takeover_needs_no_further_binding():
    async with servers(reaches_clients=True, settings={"takeover": "auto"}) as (lost, new, leader):
        previous = await first_login(lost)
        async with cut_off(lost, new):
            await until(lambda: new.arrived or leader.arrived)
            [arrived] = new.arrived + leader.arrived
            assert (arrived.epoch, arrived.session.state_version) == (previous.epoch + 1, 2)


async def test_an_arrival_after_a_restart_has_a_higher_epoch_than_the_handle_of_a_take():
    async with servers() as (old, new, _):
        await first_login(old)
        previous = await new.reconnect(counter=1)
        await new.node.stop()
        restarted = Server(LocalNode(new.node.config, new.id, insecure=True), reaches_clients=True)
        async with restarted.node:
            assert (await restarted.arrival()).epoch > previous.epoch


async def test_a_replayed_take_does_not_make_its_epoch_count_as_unused():
    async with servers() as (old, new, _):
        await first_login(old)
        previous = await new.reconnect(counter=1)
        await new.node.detach("alice", expected_version=previous.session.state_version, reason="LEASE_LAPSED")
        await new.node.stop()
        restarted = Server(LocalNode(new.node.config, new.id, insecure=True), reaches_clients=True)
        reconciler = restarted.node._runtime.registry.reconciler
        note_events = reconciler.note_events

        def miss_the_detach(events):  # as if it came in a snapshot
            note_events([event for event in events if event_as_dict(event)["op"] != "detach"])

        reconciler.note_events = miss_the_detach
        async with restarted.node:
            assert (await restarted.arrival()).epoch > previous.epoch


async def test_a_low_level_reattach_keeps_its_epoch():
    async with servers() as (owner, _, _):
        first = await owner.node.create("alice", binding=address())
        assert (await owner.node.reattach("alice", expected_version=1, binding=address())).epoch == first.epoch


async def test_a_low_level_caller_hears_that_a_handle_has_replaced_its_epoch():
    async with servers() as (owner, _, _):
        fenced = []
        owner.node.on_fenced(lambda *arguments: fenced.append(arguments))
        await owner.node.create("alice", binding=address())
        await owner.reconnect(counter=1)
        handle = await owner.reconnect(counter=2)
        await until(lambda: fenced)
        assert fenced == [("alice", 1, "REPLACED")] and handle


# --- tokens ---------------------------------------------------------------------------------------------------------
@both_hosts
@pytest.mark.parametrize("is_rebuilt", [False, True], ids=["as read", "rebuilt"])
@pytest.mark.parametrize("at_one_node", [False, True], ids=["two nodes", "one node"])
async def test_a_token_loses_to_any_proof_since_its_get(at_one_node, is_rebuilt, is_worker):
    async with servers(is_worker=is_worker) as (owner, first, second):
        await owner.login()
        slow = first if at_one_node else second
        older = await slow.host.get("alice")
        winner = await first.reconnect(token=b"newer")
        call = slow.host.reconnect(Session(*older) if is_rebuilt else older, binding=address(), token=b"older")
        assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT and winner
        assert await slow.reconnect(token=b"older")


@both_hosts
async def test_a_token_survives_a_move_since_its_get(is_worker):
    async with servers(is_worker=is_worker) as (owner, other, third):
        await owner.login()
        session = await third.host.get("alice")
        await owner.node.migrate("alice", expected_version=session.state_version, to=other.id)
        assert await third.host.reconnect(session, binding=address(), token=b"token")


@both_hosts
async def test_counters_take_turns_only_at_one_node(is_worker):
    async with servers(is_worker=is_worker) as (owner, first, second):
        await owner.login()
        session = await first.host.get("alice")
        for counter in (1, 2, 3):
            assert await first.host.reconnect(session, binding=address(), counter=counter)
        call = second.host.reconnect(session, binding=address(), counter=4)
        assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT
        assert await second.reconnect(counter=4)
        call = first.host.reconnect(session, binding=address(), counter=5)
        assert await refusal_of(call) is Reason.OWNERSHIP_CONFLICT


# --- kicks ----------------------------------------------------------------------------------------------------------
@both_hosts
@pytest.mark.parametrize("is_draining", [False, True], ids=["serving", "draining"])
async def test_the_reason_of_an_end_reaches_the_handle_at_another_node(is_draining, is_worker):
    async with servers(is_worker=is_worker) as (owner, other, _):
        if is_draining:
            await other.node.drain()
        handle = await owner.login()
        assert await other.host.end("alice", reason="QUOTA")
        session = await other.node.get("alice")
        assert (handle.reason, session.reason, session.owner) == ("QUOTA", "QUOTA", owner.id)
