"""Health only chooses between gateways. It never stops the service or takes away a node's vote."""

import asyncio

import pytest

from raftstore import Reason, Unavailable, local_cluster
from raftstore.gateway import health, loops
from raftstore.gateway.checks import Fault
from raftstore.manage.status.causes import Condition
from raftstore.manage.status.verdict import verdict
from raftstore.node import gateway_api
from raftstore.node.gateway_api import Fitness, GatewayReport
from raftstore.testing.waiting import until
from tests.support.data_path import (
    TIMING,
    DataPath,
    carrier,
    change,
    cut_off,
    gateways,
    live,
    names_for,
    serve,
    until_session,
)

STALLED_POLLS = 20


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    monkeypatch.setattr(health, "STALLED_POLLS_MAX", STALLED_POLLS)
    monkeypatch.setattr(health, "COMPARE_S", 0.1)
    monkeypatch.setattr(loops, "COMPARE_S", 0.1)


def report_of(path):
    return GatewayReport.read(path.node.table(), path.node.node_id)


def break_programs(path):
    """Make every data path call fail, while installed clients keep working."""

    async def fail(*_arguments):
        raise OSError("wg has failed")

    path.carry = path.release = path.endpoints = path.prepare = fail


def mend_programs(path):
    del path.carry, path.release, path.endpoints, path.prepare


async def has_long_failed(path):
    await until(lambda: report_of(path).fitness is Fitness.UNABLE)
    await until(lambda: path.engine.health._stalled_polls > STALLED_POLLS + 5)


async def client_at_first(paths):
    [name] = names_for(paths, "vpn-1")
    await serve(paths, name)
    return name, (await paths[0].node.get(name)).epoch


async def test_a_healthy_report_from_before_a_fault_moves_no_client():
    """The others have the same fault, but will not notice it until their next check."""
    async with gateways(3, takeover="auto") as paths:
        first, *others = paths
        name, epoch = await client_at_first(paths)
        may_check = asyncio.Event()
        for other in others:

            async def slow_check(poll, path=other):
                await may_check.wait()
                path.trouble = Fault("the router does not answer")

            other.run_checks = slow_check
        first.trouble = Fault("the router does not answer")
        await until(lambda: report_of(first).fitness is Fitness.DOUBTFUL)
        first.engine.health.check()
        assert [report_of(other).fitness for other in others] == [Fitness.HEALTHY] * 2
        assert not first.engine.health.fitter.weights
        may_check.set()
        await until(lambda: all(report_of(other).fitness is Fitness.DOUBTFUL for other in others))

        assert first.node.owns(name, epoch)
        await serve(paths, "newcomer")
        await until(lambda: all(path.node.status()["ready"] for path in paths))
        views = {path.node.node_id: path.node.status() for path in paths}
        assert all("the router does not answer" in view["warnings"][0] for view in views.values())
        reported = {(view["fitness"], view["trouble"]) for view in views.values()}
        assert reported == {("doubtful", "the router does not answer")}
        assert verdict(views).condition is Condition.DEGRADED


async def test_a_gateway_that_cannot_serve_hands_over_to_one_whose_check_fails():
    async with gateways(3, takeover="auto") as paths:
        name, _ = await client_at_first(paths)
        for path in paths:
            path.trouble = Fault("the router does not answer")
        await until(lambda: all(report_of(path).fitness is Fitness.DOUBTFUL for path in paths))
        paths[0].trouble = paths[1].trouble = "the cable is cut"
        await until(lambda: carrier(paths, name) is paths[2])
        await until(lambda: paths[0].node.status()["not_ready"] == "the cable is cut")
        assert paths[2].node.status()["ready"]
        assert [path.node.status()["fitness"] for path in paths] == ["unable", "unable", "doubtful"]


async def test_a_takeover_goes_to_the_gateway_that_may_pass_packets():
    async with gateways(3, takeover="auto") as paths:
        names = names_for(paths, "vpn-1", 8)
        await serve(paths, *names)
        paths[1].trouble, paths[2].trouble = "the cable is cut", Fault("the router does not answer")
        await until(lambda: [report_of(path).fitness for path in paths[1:]] == [Fitness.UNABLE, Fitness.DOUBTFUL])
        cut_off(paths, paths[0])
        await until(lambda: paths[2].kernel.keys() == set(names))
        assert not paths[1].calls


async def test_clients_survive_programs_that_fail_everywhere_with_an_outage_and_a_newcomer():
    async with gateways(3, takeover="auto", sessions={"ttl_default_ms": 8_000, "ttl_max_ms": 8_000}) as paths:
        first = paths[0]
        name, epoch = await client_at_first(paths)
        for path in paths:
            break_programs(path)
        newcomer = names_for(paths, "vpn-1", 2)[1]
        await change(first.node, {f"client/{newcomer}": b"newcomer"})
        for path in paths:
            await has_long_failed(path)

        for path in paths:
            path.node.isolate({other.node.node_id for other in paths} - {path.node.node_id})
        await until(lambda: not first.passes(name.encode()))
        cut_off(paths)
        await until(lambda: first.passes(name.encode()) and first.node.owns(name, epoch))
        ends_ms = (await first.node.get(name, consistency="local")).expires_at_ms
        await until_session(first, name, lambda session: session.expires_at_ms > ends_ms)
        assert not any(path.has_given_up for path in paths)

        for path in paths:
            mend_programs(path)
        await until(lambda: carrier(paths, newcomer))
        assert first.node.owns(name, epoch)


async def test_a_half_installed_client_does_not_close_the_gate_for_the_others():
    async with gateways(1) as (path,):
        await serve([path], "alice")
        path.fails_after = 1
        path.may_release.clear()
        await change(path.node, {"client/bob": b"bob"})
        await until(lambda: "bob" in path.installed and path.installed["bob"].is_half_done)
        opened = path.wall.opened
        await until(lambda: path.wall.opened > opened + 4)
        assert not path.has_given_up


async def test_a_session_is_renewed_while_its_repair_hangs_in_the_data_path():
    """If it expired, its client would have to leave, and would keep the gate closed for all others."""
    async with gateways(1, sessions={"ttl_default_ms": 8_000, "ttl_max_ms": 8_000}) as (path,):
        path.may_carry.clear()
        await change(path.node, {"client/alice": b"alice"})
        await until(lambda: "alice" in path.busy)
        before = await path.node.get("alice")
        after = await until_session(path, "alice", lambda session: session != before)
        assert after.expires_at_ms > before.expires_at_ms
        assert path.node.owns("alice", before.epoch) and "alice" in path.busy


async def test_a_data_path_that_is_busy_with_clients_does_not_hang():
    async with gateways(1) as (path,):
        await serve([path], "alice")
        path.may_look.clear()
        for _ in range(3 * STALLED_POLLS):
            await path.engine.installed.install(await path.node.get("alice"), b"alice")
            path.engine.health.check()
            assert path.engine.health.trouble is None


async def test_a_release_that_waits_behind_new_clients_is_not_stuck():
    async with gateways(1) as (path,):
        await serve([path], "alice")
        path.may_carry.clear()
        path.may_release.clear()
        await change(path.node, {"client/bob": b"bob"})
        await until(lambda: "bob" in path.busy)
        await change(path.node, {"client/alice": None})
        departures = path.engine.deadline.departures
        await until(lambda: path.has_given_up or departures.checks_without_progress > 20)  # more than a lease
        assert not path.has_given_up


async def test_a_gateway_that_gives_up_keeps_its_vote_and_comes_back():
    async with gateways(3, takeover="auto") as paths:
        first, second, third = paths
        first.engine.lifecycle.keeps_vote = True
        name, _ = await client_at_first(paths)
        break_programs(first)
        await until(lambda: second.passes(name.encode()) or third.passes(name.encode()))
        assert name in first.kernel and not first.passes(name.encode()) and not first.has_given_up
        assert "keeps voting" in first.node.status()["not_ready"]
        with pytest.raises(Unavailable, match="keeps voting") as refusal:
            await first.node.create("other")
        assert refusal.value.reason is Reason.LEASE_LOST

        cut_off(paths, third)
        await until(lambda: second.passes(name.encode()) and not live(second, "vpn-3"))
        mend_programs(first)
        await until(lambda: first.node.status()["ready"])
        assert name not in first.kernel


async def test_a_standby_whose_programs_fail_has_nothing_to_give_up():
    async with gateways(3, takeover="auto") as paths:
        standby = paths[1]
        standby.engine.lifecycle.keeps_vote = True
        await client_at_first(paths)
        break_programs(standby)
        await has_long_failed(standby)
        await until(lambda: "wg has failed" in (standby.node.status()["not_ready"] or ""))
        assert standby.engine.lifecycle.resignation is None


async def test_a_gateway_that_cannot_start_keeps_trying_without_a_lease():
    async with local_cluster(1, timing=TIMING) as nodes:
        node = nodes["vpn-1"]
        path = DataPath(node, [])
        path.engine.lifecycle.keeps_vote = True
        path.preparations_that_fail = 1_000_000
        async with path:
            await until(lambda: not node.lease_until_ns)
            assert node.status()["quorum"]
            assert "it cannot start: the device is busy" in node.status()["not_ready"]
            path.preparations_that_fail = 0
            await serve([path], "alice")
            await until(lambda: path.passes(b"alice"))


async def test_a_gateway_without_a_gate_stops_even_if_its_vote_is_needed():
    """Nothing else would stop its clients."""
    async with gateways(1, without_gate="vpn-1") as (path,):
        path.engine.lifecycle.keeps_vote = True
        path.may_release.clear()
        path.kernel["peer x"] = None
        assert "peer x" in await path.wait_failed()
        assert path.has_given_up
