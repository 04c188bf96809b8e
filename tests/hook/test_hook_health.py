"""An unhealthy hook leaves clients to a healthier gateway, and only to such a one."""

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from raftstore import RaftstoreError, Reason, Unavailable
from raftstore.hook import forwarding
from raftstore.hook import watch as hook_watch
from raftstore.node import gateway_api
from raftstore.system.firewall.listing import Listing
from raftstore.testing.waiting import until
from tests.hook.rig import LAPTOP, PHONE, SCRIPT, gateways
from tests.support.data_path import fill_disk

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_tls")]

CHECKED = f"""{SCRIPT}# raftstore-hook-words: check routes refuse
case $1 in
check) [ ! -e "$0.status" ] || exit "$(cat "$0.status")" ;;
routes) cat "$0.routes" 2>/dev/null || echo tun0 10.0.0.0/24 ;;
esac
"""
BLOCKED = "it forwards nothing"


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr(hook_watch, "CHECK_INTERVAL_S", 0.2)
    monkeypatch.setattr(forwarding, "FORWARDING_INTERVAL_S", 0.2)
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 100)
    monkeypatch.setattr(forwarding, "list_firewall", lambda: Listing([]))
    monkeypatch.setattr(forwarding, "find_blocked", find_blocked_by_name)


def find_blocked_by_name(firewall, routes):
    """All nodes share this machine, so a device's name says whether it is blocked."""
    return [BLOCKED for device in routes if device.startswith("blocked")]


def write(vpn, suffix, text):
    Path(f"{vpn.script}.draft").write_text(str(text))
    os.rename(f"{vpn.script}.draft", f"{vpn.script}.{suffix}")


FAULTS = {
    "admits nobody": ("status", 1),
    "is down": ("status", os.EX_UNAVAILABLE),
    "forwards nothing": ("routes", "blocked0 10.0.0.0/24"),
    "forwards for one device": ("routes", "blocked0 10.0.0.0/24\ntun1 10.0.0.0/24"),
    "has a low disk": None,
}
MOVE_CLIENTS = ("forwards nothing", "has a low disk")


async def cause(fault, vpn):
    if FAULTS[fault] is None:
        await fill_disk(vpn.node)
    else:
        write(vpn, *FAULTS[fault])


@contextlib.asynccontextmanager
async def serving_alice(directory, size=3, **settings):
    async with gateways(directory, size, script=CHECKED, **settings) as found:
        await until(lambda: all(vpn.node.status()["ready"] for vpn in found))
        await found[0].node.attach("alice", binding=PHONE, create=True)
        yield found


async def after_more_checks(vpn, count=5):
    before = vpn.calls("begin").count("check")
    await until(lambda: vpn.calls("begin").count("check") >= before + count)


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_login_is_sent_to_a_healthier_gateway(tmp_path, fault):
    async with serving_alice(tmp_path) as (first, second, _):
        await cause(fault, first)
        await until(lambda: not first.node.status()["ready"])
        with pytest.raises(Unavailable, match="healthier gateway") as refusal:
            await first.node.attach("bob", binding=LAPTOP, create=True)
        assert refusal.value.reason is Reason.OVERLOADED
        await until(lambda: "refuse bob" in first.calls())
        await second.node.attach("bob", binding=LAPTOP, create=True)
        if fault in MOVE_CLIENTS:
            await until(lambda: "release alice" in first.calls())
        else:
            await after_more_checks(first)
            assert first.node.owns("alice") and "release alice" not in first.calls("begin")


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_fault_of_all_gateways_costs_no_client(tmp_path, fault):
    async with serving_alice(tmp_path) as everyone:
        first = everyone[0]
        for vpn in everyone:
            await cause(fault, vpn)
        await until(lambda: all(vpn.node.status()["fitness"] != "healthy" for vpn in everyone))
        await after_more_checks(first)
        await first.node.attach("bob", binding=LAPTOP, create=True)
        assert first.node.status()["ready"] and first.node.status()["warnings"]
        assert first.node.owns("alice") and "release alice" not in first.calls("begin")


async def test_a_gateway_that_names_no_routes_is_not_known_to_forward(tmp_path):
    async with serving_alice(tmp_path) as (first, *others):
        for other in others:
            write(other, "routes", "")
        await until(lambda: not any(other.hook._forwarding.routes for other in others))
        await cause("forwards nothing", first)
        await until(
            lambda: (
                first.hook._store.fitter_others(gateway_api.Fitness.DOUBTFUL, own=first.hook._health.fitness()).weights
            )
        )
        await after_more_checks(first)
        assert first.node.status()["ready"] and first.node.owns("alice")


@pytest.mark.parametrize("status", [os.EX_TEMPFAIL, 127, "timeout"])
async def test_a_check_without_a_verdict_only_warns(tmp_path, status):
    async with serving_alice(tmp_path) as (first, *_):
        write(first, "status", status)
        with first.when("check-waits" if status == "timeout" else "nothing"):
            await until(lambda: first.node.status().get("warnings"))
            await after_more_checks(first, 1)
            assert first.node.status()["fitness"] == "healthy" and first.node.status()["ready"]


async def test_a_drain_into_failing_gateways_is_refused(tmp_path):
    async with serving_alice(tmp_path) as (first, second, third):
        await cause("is down", second)
        await cause("forwards nothing", third)
        await until(lambda: not second.node.status()["ready"] and not third.node.status()["ready"])
        with pytest.raises(Unavailable, match="fails a health check"):
            await first.node.drain()
        assert first.node.owns("alice")


@pytest.mark.parametrize(
    ("fault", "release", "resigns"),
    [("is down", "fails", True), ("is down", "waits", True), ("admits nobody", "fails", False)],
)
async def test_only_a_hung_vpn_resigns_for_a_client_that_it_cannot_release(tmp_path, fault, release, resigns):
    async with serving_alice(tmp_path) as (first, second, _):
        first.hook._lifecycle.keeps_vote = True
        await cause(fault, first)
        await until(lambda: not first.node.status()["ready"])
        assert first.node.owns("alice")
        with first.when(f"release-{release}"):
            login = asyncio.create_task(
                until(lambda: second.node.attach("alice", binding=LAPTOP, create=True), forgiven=(RaftstoreError,))
            )
            await until(lambda: "release alice" in first.calls("begin"))
            if resigns:
                await login
                assert first.wall.deadline_ns == 0 and "its VPN hangs" in first.hook.why_not_serving()
            else:
                await after_more_checks(first)
                assert first.hook._lifecycle.resignation is None and not login.done()
        write(first, "status", 0)
        await login
        await until(lambda: first.node.status()["ready"])
        assert "release alice" in first.calls() and second.node.owns("alice")


async def test_routes_that_cannot_be_read_are_reported(tmp_path):
    async with serving_alice(tmp_path, 1) as (vpn,):
        write(vpn, "routes", "tun0 the-office")
        [warning] = await until(lambda: vpn.node.status().get("warnings"))
        assert "'tun0 the-office', which is not a device and a network" in warning
        assert vpn.node.status()["fitness"] == "healthy"
