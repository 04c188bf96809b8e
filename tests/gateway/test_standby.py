"""The warm standby, with real nodes and a data path that records whenever two gateways pass the same client."""

import pytest

from raftstore import SessionState
from raftstore.gateway.standby import StandbyStage
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.gateway.floating_rig import NAMES, holder, move_address
from tests.gateway.standby_rig import site
from tests.support.data_path import change, cut_off, until_session


def has_endpoints(path):
    return path.has_warm(NAMES) and {client.remote for client in path.warm_clients.values()} == {"198.51.100.7:1"}


async def test_a_takeover_is_one_switch_and_the_previous_holder_stands_by():
    async with site() as (cloud, (first, *others)):
        await until(lambda: all(has_endpoints(path) and path.why_not_serving() is None for path in others))
        assert all(path.wall.deadline_ns == 0 < path.probes_until_ns for path in others)
        await until(lambda: all(path.engine.table.is_settled(name) for path in others for name in NAMES))
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.called), None))
        assert cloud.at == successor.node.node_id and successor.calls == []
        assert sorted(successor.called) == [(name, "198.51.100.7:1") for name in NAMES]
        assert all(successor.passes(name.encode()) for name in NAMES) and successor.probes_until_ns == 0
        cut_off([first, *others])
        await until(lambda: first.has_warm(NAMES) and not first.kernel)


async def test_a_client_whose_entry_has_not_settled_leaves_before_the_gate_opens_and_delays_no_other():
    async with site() as (_, (first, *others)):
        await until(lambda: all(map(has_endpoints, others)))
        for path in others:
            await until(lambda path=path: all(map(path.engine.table.is_settled, NAMES)))
            path.engine.table.settled_ns[NAMES[0]] += 10**15
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.called), None))
        assert sorted(successor.kernel) == sorted(name for name, _ in successor.called) == NAMES[1:]


async def test_an_address_that_arrives_before_it_has_settled_is_announced_without_waiting_for_a_round():
    """That happens at a gateway that has just started. All clients are cut off until the announcement."""
    async with site() as (cloud, (first, *others)):
        await until(lambda: all(map(has_endpoints, others)))
        for path in others:
            path.engine.table.settled_ns[ADDRESS] += 10**15
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.node.owns(ADDRESS)), None))
        await until(lambda: all(map(successor.node.owns, NAMES)))
        assert cloud.at == first.node.node_id

        successor.engine.reconciler._agenda.next_round = lambda *_: []
        # The repairs that the takeover itself has triggered are over by then.
        successor.engine.table.settled_ns[ADDRESS] = SystemClock.now_ns() + 2 * 10**9
        await until(lambda: cloud.at == successor.node.node_id, "the address is announced")


async def test_a_takeover_ends_the_session_of_a_warm_client_that_has_just_been_removed():
    async with site() as (_, (first, *others)):
        removed = NAMES[0]
        await until(lambda: all(map(has_endpoints, others)))
        first.may_release.clear()  # So the holder cannot end the session itself.
        for path in others:
            path.engine.standby.note_entry = lambda session_id: None  # The takeover comes before its next update.
        await change(first.node, {f"client/{removed}": None})
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.called), None))
        ended = await until_session(successor, removed, lambda session: session.state is SessionState.TERMINATED)
        assert (ended.owner, ended.reason) == (successor.node.node_id, "REMOVED")


@pytest.mark.parametrize("cools", [True, False])
async def test_in_a_planned_move_the_gate_opens_before_the_address_is_announced(cools):
    """That way no client waits for the warm ones to leave. If the fast path fails, they are released one by one."""
    async with site() as (cloud, paths):
        first, second, _ = paths
        await until(lambda: second.has_warm(NAMES))
        second.cools = cools
        cloud.hanging.add(second.node.node_id)
        await move_address(first, second)
        await until(lambda: second.node.node_id in cloud.asked)
        assert second.wall.deadline_ns and not second.kernel and not second.warm_clients
        assert sorted(set(second.calls)) == ([] if cools else NAMES) and holder(cloud, paths) is first
        cloud.hanging.clear()
        await until(lambda: holder(cloud, paths) is second and first.has_warm(NAMES))


async def test_a_standby_follows_the_table():
    async with site() as (_, (first, second, _)):
        await change(first.node, {"client/c0": None, "client/c1": b"changed", "client/new": b"new"})
        await until(lambda: second.has_warm([*NAMES[1:], "new"]) and second.warm_clients["c1"].entry == b"changed")


async def test_a_stream_of_removals_does_not_starve_a_new_warm_client():
    async with site() as (_, (first, second, _)):
        await until(lambda: has_endpoints(second))
        remaining = list(NAMES)
        cool = second.cool

        async def cool_until_the_next_removal(session_ids):
            await cool(session_ids)
            if remaining and "new" not in second.warm_clients:
                name = remaining.pop()
                await change(first.node, {f"client/{name}": None})
                await until(lambda: name not in second.engine.table.entries)

        second.cool = cool_until_the_next_removal
        await change(first.node, {f"client/{remaining.pop()}": None, "client/new": b"new"})
        await until(lambda: "new" in second.warm_clients)
        assert remaining, "it has waited until nobody was left to remove"


async def test_there_is_no_warm_standby_without_a_gate():
    async with site(has_gate=False) as (cloud, paths):
        first, second, third = paths
        await move_address(first, second)
        await until(lambda: holder(cloud, paths) is second)
        assert third.engine.standby.stage is StandbyStage.SERVING and third.engine.deadline.why_shut() is None
        assert not third.warm_clients and "warm_clients" not in third.node.status()


async def test_a_takeover_skips_an_expired_warm_client():
    async with site() as (_, (first, *others)):
        expired, *valid = NAMES
        await until(lambda: all(has_endpoints(path) for path in others))
        await until(lambda: all(path.engine.table.is_settled(name) for path in others for name in NAMES))
        for path in others:
            path.has_expired = lambda session_id: session_id == expired
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.called), None))
        assert all(successor.passes(name.encode()) for name in valid)
        assert not successor.passes(expired.encode()) and expired not in dict(successor.called)
