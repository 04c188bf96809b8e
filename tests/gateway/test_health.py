"""What a gateway reports about itself in its status, its readiness checks and its log."""

import pytest

from raftstore import local_cluster
from raftstore.gateway import engine, health
from raftstore.manage.status.verdict import verdict
from raftstore.manage.views import rows
from raftstore.testing.waiting import until
from tests.support.data_path import TIMING, DataPath, gateways


async def test_a_warning_is_shown_and_logged_once_and_the_gateway_stays_ready(caplog: pytest.LogCaptureFixture) -> None:
    async with gateways(1) as (path,):
        assert path.node.status()["warnings"] == []
        for warnings in (["Add a route."], ["Add a route.", "Open a port."], []):
            path.warnings = warnings.copy
            await until(lambda wanted=warnings: path.node.status()["warnings"] == wanted)
            await until(lambda: path.node.status()["ready"])
        assert caplog.messages.count("vpn-1: Add a route.") == 1


async def test_a_gateway_reports_that_it_has_given_up() -> None:
    async with gateways(1) as (path,):
        assert not path.has_given_up
        path.may_release.clear()
        path.kernel["peer x"] = None
        assert "peer x" in await path.wait_failed()
        assert path.has_given_up


def why_not_ready(path: DataPath) -> str:
    """Return the reason on which the status and the readiness checks agree, or an empty string."""
    reported = path.node.status()["not_ready"]
    return reported if ("gateway", False, reported) in path.node.ready() else ""


async def test_a_gateway_whose_gate_is_closed_is_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine.Engine, "_is_stuck", lambda self: False)
    async with gateways(1) as (path,):
        await until(lambda: path.wall.opened)
        path.may_release.clear()
        path.kernel["peer x"] = None
        await until(lambda: "gate is closed" in why_not_ready(path))
        path.may_release.set()
        await until(lambda: path.node.status()["ready"])


def warns_of(path: DataPath, words: str) -> bool:
    status = path.node.status()
    return status["ready"] and any(words in warning for warning in status["warnings"])


async def test_a_gateway_whose_data_path_keeps_failing_says_why() -> None:
    async with gateways(1) as (path,):
        path.works, path.preparations_that_fail = False, 1_000_000
        await until(lambda: warns_of(path, "the device is busy"))
        path.preparations_that_fail = 0
        await until(lambda: not path.node.status()["warnings"])
        path.may_look.clear()
        path.engine.health._stalled_polls = health.STALLED_POLLS_MAX
        await until(lambda: warns_of(path, "does not answer"))


async def test_a_drained_gateway_is_not_ready_and_the_cluster_calls_it_draining() -> None:
    async with gateways(3) as paths:
        await paths[0].node.drain()
        await until(lambda: "drained" in why_not_ready(paths[0]))
        await until(lambda: all(path.node.status()["ready"] for path in paths[1:]))
        views = {path.node.node_id: path.node.status() for path in paths}
        assert [row.state for row in rows(views)] == ["draining", "serves", "serves"]
        as_if_ready = views | {"vpn-1": views["vpn-1"] | {"ready": True, "not_ready": None}}
        assert verdict(views) == verdict(as_if_ready)


async def test_a_new_gateway_waits_for_the_lease_in_the_cluster_map_and_not_the_one_in_its_file():
    async with local_cluster(1, timing=TIMING) as nodes:
        (node,) = nodes.values()
        node.config = node.config.with_settings({"timing.lease_ttl_ms": 600_000})  # The file was edited.
        async with DataPath(node, []):
            await until(lambda: node.status()["ready"])
