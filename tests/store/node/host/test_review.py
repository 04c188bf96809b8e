"""The review gets each attached session of a host a handle or detaches it, and leaves all others alone."""

import asyncio
from itertools import product

import pytest

from raftstore import OutcomeUnknown, SessionState
from raftstore.store.node.host.review import REVIEW_BACK_OFF_MS, Facts, Step, next_step
from raftstore.testing.waiting import until
from tests.store.node.host.rig import address, both_hosts, is_in_state, servers

pytestmark = pytest.mark.usefixtures("without_tls")

ALL_FACTS = [Facts(*values) for values in product((False, True), repeat=len(Facts._fields))]


def steps_if(**given):
    return {next_step(facts) for facts in ALL_FACTS if given.items() <= facts._asdict().items()}


def test_the_rules_keep_their_promises_for_all_facts():
    assert steps_if(is_busy=True) == {Step.WAIT}
    assert Step.WAIT not in steps_if(is_busy=False)
    assert steps_if(is_callers=True) == {Step.WAIT, Step.FORGET}
    assert Step.FORGET not in steps_if(is_attached=True, is_callers=False)
    assert steps_if(is_closed=True) == {Step.WAIT, Step.FORGET, Step.DETACH}
    assert steps_if(is_attached=False) == {Step.WAIT, Step.FORGET, Step.OFFER}
    assert not {Step.OFFER, Step.RESTORE} & steps_if(is_awaited=False)
    assert Step.OFFER not in steps_if(is_attached=True, is_owned=False)
    assert Step.DETACH not in steps_if(is_closed=False, is_owned=True, is_unreleased=True)


async def until_nothing_is_left(server):
    await until(lambda: not server.node._call(lambda runtime: runtime.bindings.review._notes))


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
        assert len(called_s) == 3 and called_s[2] - called_s[1] > REVIEW_BACK_OFF_MS / 1_000 / 2
        assert not server.node.status()["unreleased"]
        await until_nothing_is_left(server)


@pytest.mark.slow
async def test_ten_thousand_sessions_arrive_although_nobody_offers_them():
    names = [f"user-{number}" for number in range(10_000)]
    async with servers(1, reaches_clients=True) as (server,):
        for first in range(0, len(names), 500):
            await asyncio.gather(*map(server.login, names[first : first + 500]))
        await until_nothing_is_left(server)
        server.node._call(lambda runtime: [runtime.bindings.end(name, "REPLACED") for name in names])
        await until(lambda: len(server.arrived) == len(names))
        assert all(server.arrived)


async def test_a_failed_reconnect_offers_the_session_without_waiting_for_the_review(monkeypatch):
    def on_release(handle):
        if handle is first:
            raise OSError("the peer is still there")

    monkeypatch.setattr("raftstore.store.node.host.review.REVIEW_INTERVAL_S", 600)
    async with servers(1, on_release=on_release, reaches_clients=True) as (server,):
        first = await server.login()
        with pytest.raises(OutcomeUnknown, match="NOT_RELEASED"):
            await server.reconnect(counter=1)
        assert (await server.arrival()).binding == first.binding
