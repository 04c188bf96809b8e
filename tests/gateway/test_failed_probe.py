"""How a failed probe affects a gateway's rank and its clients. Each test chooses which probes fail."""

import pytest

from raftstore.gateway import evidence, health
from raftstore.gateway.checks import Fault
from raftstore.manage.status.causes import Condition
from raftstore.manage.status.verdict import verdict
from raftstore.node import gateway_api
from raftstore.node.gateway_api import Fitness, GatewayReport
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.testing.waiting import until
from tests.support.data_path import carrier, cut_off, gateways, names_for, serve, until_session

FAILED = "its probe fails at the handshake"


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    monkeypatch.setattr(evidence, "HEARD_NS", 600 * 10**9)
    monkeypatch.setattr(health, "COMPARE_S", 0.1)


def report_of(path, seen_by=None):
    return GatewayReport.read((seen_by or path).node.table(), path.node.node_id)


async def fail_probe_while_heard(paths):
    """Return a client of the first gateway, once the others have reported to it that they are healthy."""
    first, *others = paths
    [name] = names_for(paths, "vpn-1")
    await serve(paths, name)
    await until_session(first, name, lambda session: session.binding != NOWHERE)  # Its endpoint is stored.
    first.engine.health.note_heard()
    first.failed_probe = Fault(FAILED, is_way_in=True)
    await until(lambda: report_of(first).fitness is Fitness.DOUBTFUL)
    await until(lambda: all(report_of(other, first).checked_ms >= report_of(first).ill_since_ms for other in others))
    return name


def fall_silent(path, monkeypatch):
    monkeypatch.setattr(evidence, "HEARD_NS", 0)
    path.engine.health.note_heard()


async def test_a_failed_probe_takes_clients_only_from_a_gateway_that_hears_none(monkeypatch):
    async with gateways(3) as paths:
        first = paths[0]
        name = await fail_probe_while_heard(paths)
        first.engine.health.check()
        assert first.next_step(name, await first.node.get(name)) is None
        views = {path.node.node_id: path.node.status() for path in paths}
        assert views["vpn-1"]["ready"]  # Load balancers check this.
        assert views["vpn-1"]["warnings"] == [f"still serving because client packets arrive, although {FAILED}"]
        assert verdict(views).condition is Condition.DEGRADED

        fall_silent(first, monkeypatch)
        await until(lambda: carrier(paths, name) in paths[1:])
        await until(lambda: first.node.status()["not_ready"] == FAILED)
        first.failed_probe = None
        await until(lambda: first.node.status()["ready"] and report_of(first).fitness is Fitness.HEALTHY)


async def test_a_client_that_is_heard_does_not_excuse_a_failed_forwarding_probe():
    async with gateways(3) as paths:
        first = paths[0]
        name = await fail_probe_while_heard(paths)
        first.trouble = Fault("its probe fails at forwarding")
        await until(lambda: carrier(paths, name) in paths[1:])
        assert first.engine.health.evidence.is_heard()


async def test_answers_from_when_the_probe_started_failing_move_no_client_later():
    async with gateways(3) as paths:
        first, *others = paths
        name = await fail_probe_while_heard(paths)
        asked_ms = report_of(first).ill_since_ms
        for other in others:

            async def finds_the_same(poll, path=other):
                path.trouble = Fault("the router does not answer")

            other.run_checks = finds_the_same
        first.trouble = Fault("the router does not answer")
        await until(lambda: all(report_of(other).fitness is Fitness.DOUBTFUL for other in others))
        assert report_of(first).ill_since_ms > asked_ms
        assert first.node.owned_epoch(name) == 1


async def test_a_takeover_prefers_the_gateway_whose_probe_passes():
    async with gateways(3, takeover="auto") as paths:
        first, second, third = paths
        names = names_for(paths, "vpn-1", 8)
        await serve(paths, *names)
        second.engine.health.note_heard()
        second.failed_probe = Fault(FAILED, is_way_in=True)
        await until(lambda: all(report_of(second, path).fitness is Fitness.DOUBTFUL for path in paths))
        cut_off(paths, first)
        await until(lambda: third.kernel.keys() == set(names))
        assert not second.calls
