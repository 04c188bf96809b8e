"""What a node does with its hook's `instances`, and with a connect script's description of a login."""

from pathlib import Path

import pytest

from raftstore import Reason, Rejected
from raftstore.hook import admission
from raftstore.testing.waiting import until
from tests.hook.rig import PHONE, SCRIPT, gateways

pytestmark = pytest.mark.slow

DESCRIBING = f"""{SCRIPT}# raftstore-hook-words: instances
[ "$1" != instances ] || cat "$0.instances" 2>/dev/null || echo end
"""


def describe(vpn, *lines):
    draft = Path(f"{vpn.script}.draft")
    draft.write_text("\n".join(["instance main", *lines, "end"]))
    draft.rename(f"{vpn.script}.instances")


async def refusal_of(vpn, description):
    try:
        await vpn.node._check_login("alice", PHONE, description)
    except Rejected as refusal:
        return refusal.reason
    return None


def warnings_of(vpn):
    return " ".join(vpn.hook._status().get("warnings", []))


async def test_a_login_waits_for_the_gate_at_a_place_that_the_hook_reports(tmp_path):
    async with gateways(tmp_path, 1, script=DESCRIBING) as [vpn]:
        describe(vpn, "device tun1", "port 443/tcp", "port 1194/udp")
        assert await refusal_of(vpn, "device tun1\tport 443/tcp") is None
        assert sorted(vpn.wall.places) == [("eth0", 443, "tcp"), ("eth0", 1194, "udp"), ("tun0",), ("tun1",)]


@pytest.mark.parametrize("script", [SCRIPT, DESCRIBING], ids=["undeclared", "unreported"])
async def test_a_connect_script_alone_gates_nothing(tmp_path, script):
    async with gateways(tmp_path, 1, script=script) as [vpn]:
        assert await refusal_of(vpn, "device tun0\tport 22/tcp") is Reason.NOT_GATED
        assert "Start the node with --gate INTERFACE:22/tcp" in warnings_of(vpn)
        assert await refusal_of(vpn, "device tun0\tport 1194/udp") is None
        assert len(vpn.wall.places) == 2


async def test_one_answer_without_a_denial_lifts_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "INSTANCES_INTERVAL_S", 3_600)
    async with gateways(tmp_path, 1, script=DESCRIBING) as [vpn]:
        await until(lambda: vpn.hook.why_not_serving() is None)

        async def answer(*lines):
            describe(vpn, *lines)
            for name in (admission.INSTANCES, admission.SHARING):
                await vpn.hook._loops.once_more(name)
            return await refusal_of(vpn, "")

        assert await answer("deny name alice") is Reason.ACCESS_DENIED
        assert await answer() is Reason.ACCESS_DENIED
        assert await answer("deny name alice") is Reason.ACCESS_DENIED
        assert await answer() is Reason.ACCESS_DENIED
        assert await answer() is None


async def test_a_gateway_whose_scripts_share_no_denials_is_named(tmp_path):
    async with gateways(tmp_path, script=DESCRIBING, scripts={"vpn-3": SCRIPT}) as [first, *_]:
        describe(first, "deny name alice")
        await until(lambda: "may get in at vpn-3. " in warnings_of(first))


async def test_a_long_list_reaches_the_other_gateways(tmp_path):
    async with gateways(tmp_path, script=DESCRIBING) as [first, second, _]:
        describe(first, *(f"deny serial {number}" for number in range(10_000)))
        describe(second)
        await until(lambda: "lack 10,000 denials" in warnings_of(second))
        assert await refusal_of(second, "credential serial 9999") is Reason.ACCESS_DENIED
        assert await refusal_of(second, "credential serial 10000") is None


async def test_a_hook_that_cannot_answer_refuses_nobody(tmp_path):
    async with gateways(tmp_path, 1, script=DESCRIBING) as [vpn]:
        with vpn.when("instances-fails"):
            await until(lambda: "cannot tell where its VPN listens" in warnings_of(vpn))
            assert await refusal_of(vpn, "device tun0\tport 1194/udp") is None
