"""The reconciler gets each attached session of a host a handle or detaches it, and leaves all others alone."""

import asyncio
from contextlib import contextmanager
from itertools import product

import pytest

from raftstore import OutcomeUnknown, Reason, SessionState, local_cluster
from raftstore.core.proposals import Answer
from raftstore.node.handles.reconciler import RECONCILE_BACK_OFF_MS, Facts, Step, next_step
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

pytestmark = pytest.mark.usefixtures("without_tls")

AUTO = {"takeover": "auto", "timing": SHORT_LEASE}
ALL_FACTS = [Facts(*values) for values in product((False, True), repeat=len(Facts._fields))]


def steps_if(**given):
    return {next_step(facts) for facts in ALL_FACTS if given.items() <= facts._asdict().items()}


def test_the_rules_keep_their_promises_for_all_facts():
    assert steps_if(is_busy=True) == {Step.WAIT}
    assert Step.WAIT not in steps_if(is_busy=False, is_just_taken_over=False)
    assert Step.WAIT not in steps_if(is_busy=False, is_awaited=True) | steps_if(is_busy=False, is_closed=True)
    assert steps_if(is_callers=True) == {Step.WAIT, Step.FORGET}
    assert Step.FORGET not in steps_if(is_attached=True, is_callers=False)
    assert steps_if(is_closed=True) == {Step.WAIT, Step.FORGET, Step.DETACH}
    assert steps_if(is_attached=False) == {Step.WAIT, Step.FORGET, Step.OFFER}
    assert not {Step.OFFER, Step.RESTORE} & steps_if(is_awaited=False)
    assert Step.OFFER not in steps_if(is_attached=True, is_owned=False)
    assert Step.DETACH not in steps_if(is_closed=False, is_owned=True, is_unreleased=True)


async def until_nothing_is_left(server):
    await until(lambda: not server.node._call(lambda runtime: runtime.registry.reconciler._notes))


@pytest.mark.parametrize("reaches_clients", [False, True])
async def test_a_session_that_the_low_level_api_serves_is_left_alone(reaches_clients):
    async with servers(1, reaches_clients=reaches_clients) as (server,):
        node, handle = server.node, await server.login()
        alice = await node.reattach("alice", expected_version=handle.session.state_version, binding=handle.binding)
        bob = await node.create("bob", binding=address())
        await until_nothing_is_left(server)
        assert [await node.get("alice"), await node.get("bob")] == [alice, bob]
        assert node.owns("alice") and node.owns("bob") and not server.arrived


async def test_a_session_whose_ttl_has_ended_only_by_the_clock_of_its_node_arrives_again():
    """Cluster time falls behind that clock while there is no leader."""
    async with servers(1, is_worker=True, reaches_clients=True) as (server,):
        handle = await server.login()
        server.node._call(lambda runtime: runtime.owned.renew("alice", handle.epoch, runtime.clock.now_ns() + 10**8))
        assert await handle.wait_ended() == "TTL_EXPIRED"
        assert (await server.arrival()).binding == handle.binding


@both_hosts
async def test_a_vetoed_session_is_detached_once_a_later_release_succeeds(is_worker):
    called_s = []

    def on_release(handle):
        called_s.append(asyncio.get_running_loop().time())
        if len(called_s) <= 2:
            raise OSError("the peer is still there")

    async with servers(1, on_release=on_release, is_worker=is_worker) as (server,):
        await server.login()
        with pytest.raises(OutcomeUnknown, match="NOT_RELEASED"):
            await server.reconnect(counter=1)
        await is_in_state(server, SessionState.RECOVERING)
        assert len(called_s) == 3 and called_s[2] - called_s[1] > RECONCILE_BACK_OFF_MS / 1_000 / 2
        assert not server.node.status()["unreleased"]
        await until_nothing_is_left(server)


@pytest.mark.slow
async def test_ten_thousand_sessions_arrive_although_nobody_offers_them():
    names = [f"user-{number}" for number in range(10_000)]
    async with servers(1, reaches_clients=True) as (server,):
        for first in range(0, len(names), 500):
            await asyncio.gather(*map(server.login, names[first : first + 500]))
        await until_nothing_is_left(server)
        server.node._call(lambda runtime: [runtime.registry.end(name, "REPLACED") for name in names])
        await until(lambda: len(server.arrived) == len(names))
        assert all(server.arrived)


async def test_a_failed_reconnect_offers_the_session_without_waiting_for_the_reconciler(monkeypatch):
    def on_release(handle):
        if handle is first:
            raise OSError("the peer is still there")

    monkeypatch.setattr("raftstore.node.handles.reconciler.RECONCILE_INTERVAL_S", 600)
    async with servers(1, on_release=on_release, reaches_clients=True) as (server,):
        first = await server.login()
        with pytest.raises(OutcomeUnknown, match="NOT_RELEASED"):
            await server.reconnect(counter=1)
        assert (await server.arrival()).binding == first.binding


@both_hosts
async def test_a_session_that_is_taken_over_without_a_taker_is_detached(is_worker):
    async with servers(settings=AUTO, is_worker=is_worker) as (lost, other, _):
        await lost.login()
        async with cut_off(lost, other):
            await is_in_state(other, SessionState.RECOVERING)
            assert (await other.node.get("alice")).owner != lost.id


async def test_a_client_that_returns_soon_after_a_takeover_costs_no_detach():
    async with servers(settings=AUTO) as (lost, *others):
        await lost.login()
        async with cut_off(lost, others[0]):
            heir = await until(lambda: next((one for one in others if one.node.owns("alice")), None))
            await asyncio.sleep(2)
            assert (await heir.reconnect(counter=1)).session.state_version == 3


async def test_on_assigned_claims_the_sessions_that_are_taken_over():
    async with servers(settings=AUTO) as (lost, *others):
        heirs = []
        for other in others:
            other.node.on_assigned(lambda _, other=other: heirs.append(other))
        await lost.login()
        async with cut_off(lost, others[0]):
            await until(lambda: heirs)
            await until_nothing_is_left(heirs[0])
            assert heirs[0].node.owns("alice")


@both_hosts
async def test_a_setting_leaves_the_sessions_that_are_taken_over_attached(is_worker):
    settings = AUTO | {"sessions": {"detach_after_takeover": False, "reattach_window_ms": 4_000}}
    async with servers(settings=settings, is_worker=is_worker) as (lost, *others):
        await lost.node.create("alice", binding=address())
        async with cut_off(lost, others[0]):
            heir = await until(lambda: next((other for other in others if other.node.owns("alice")), None))
            await until_nothing_is_left(heir)
            assert heir.node.owns("alice")


async def test_a_taken_over_session_that_the_setting_has_left_attached_arrives_at_a_later_worker():
    settings = AUTO | {"sessions": {"detach_after_takeover": False}}
    async with servers(settings=settings, is_worker=True) as (lost, *others):
        await lost.login()
        async with cut_off(lost, others[0]):
            heir = await until(lambda: next((other for other in others if other.node.owns("alice")), None))
            await until_nothing_is_left(heir)
            late = Server(heir.node, is_worker=True, reaches_clients=True)
            async with late.host:
                assert (await late.arrival()).session_id == "alice"


async def test_a_host_that_comes_late_gets_the_takeovers_but_no_low_level_binding():
    async with local_cluster(3, **AUTO) as nodes:
        lost, *others = sorted(nodes.values(), key=lambda node: node.status()["role"] == "leader")
        await lost.create("alice", binding=address())
        for node in others:
            await node.create(node.node_id, binding=address())
        lost.isolate(set(nodes))
        await until(lambda: any(node.owns("alice") for node in others))
        late = [Server(node, reaches_clients=True) for node in others]
        await until(lambda: any(server.arrived for server in late))
        for server in late:
            await until_nothing_is_left(server)
        assert [handle.session_id for server in late for handle in server.arrived] == ["alice"]
        assert all(node.owns(node.node_id) for node in others)


@both_hosts
async def test_a_low_level_binding_arrives_after_a_gap_in_the_lease_without_on_assigned(is_worker):
    async with servers(1, reaches_clients=True, is_worker=is_worker) as (server,):
        bob = await server.node.create("bob", binding=address())
        server.node._call(lambda _: lose_all(server))
        assert (await server.arrival()).binding == bob.binding


@both_hosts
async def test_a_low_level_binding_that_no_callback_gets_after_a_gap_in_the_lease_is_detached(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.node.create("bob", binding=address())
        server.node._call(lambda _: lose_all(server))
        await is_in_state(server, SessionState.RECOVERING, "bob")


async def test_a_low_level_binding_goes_to_on_assigned_after_a_gap_in_the_lease():
    assigned = []
    async with servers(1, reaches_clients=True) as (server,):
        server.node.on_assigned(assigned.append)
        bob = await server.node.create("bob", binding=address())
        await server.login()
        server.node._call(lambda _: lose_all(server))
        await server.arrival()
        await until_nothing_is_left(server)
        assert [handle.session_id for handle in server.arrived] == ["alice"] and await server.node.get("bob") == bob
        assert assigned == [bob] and server.node.owns("bob")


async def test_a_closed_session_stays_closed_although_a_save_commits_afterwards(monkeypatch):
    monkeypatch.setattr("raftstore.node.handles.reconciler.RECONCILE_INTERVAL_S", 20)  # The gap comes before a round.
    async with servers(1, reaches_clients=True) as (server,):
        handle = await server.login()
        with held(server, ops.set_value) as saves:
            save = asyncio.create_task(handle.save(b"quota", timeout_ms=PATIENCE_MS))
            await saves.wait()
            with without_detaches(server):
                await handle.close()
                await saves.let_through()
                server.node._call(lambda _: lose_all(server))
                await asyncio.sleep(1)
        await save
        await is_in_state(server, SessionState.RECOVERING)
        assert not server.arrived


@contextmanager
def without_detaches(server):
    """No detach gets through during the block."""
    core = server.node._runtime.core
    submit, refusal = core.submit, Answer(True, Reason.OVERLOADED)
    core.submit = lambda ticket: ticket.answered(refusal) if ticket.request.op is ops.detach else submit(ticket)
    yield
    del core.submit


@both_hosts
async def test_a_late_commit_of_an_adoption_is_offered_again(is_worker):
    async with servers(reaches_clients=True, is_worker=is_worker) as (owner, target, _):
        handle = await owner.login()
        with held(target, ops.resume) as resumes:
            await owner.node.migrate("alice", to=target.id, expected_version=handle.session.state_version)
            await resumes.commit_late()
            assert (await target.arrival()).binding == handle.binding


async def test_a_late_commit_of_a_login_is_detached():
    async with servers(1, reaches_clients=True) as (server,):
        with held(server, ops.create) as logins:
            login = asyncio.create_task(server.login())
            await logins.commit_late()
        with pytest.raises(OutcomeUnknown):
            await login
        await until(lambda: "alice" in server.node._runtime.machine.sessions)
        await is_in_state(server, SessionState.RECOVERING)
        assert (await server.node.get("alice")).reason == "LATE_COMMIT" and not server.arrived
