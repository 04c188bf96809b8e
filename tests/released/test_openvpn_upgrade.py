"""Operators copy the OpenVPN scripts before or after they upgrade the node, and may keep their configurations."""

import re

import pytest

from jepsen_like.tunnel.waiting import until
from tests.examples.openvpn_rig import TCP, UDP, OpenVpnGateways, is_served


@pytest.mark.parametrize("released_parts", ["node", "node, configuration", "configuration", "scripts, configuration"])
async def test_released_and_current_parts_work_together(last_release, released_parts):
    site = OpenVpnGateways(UDP, TCP)
    if "node" in released_parts:
        site.program = lambda: last_release.command("raftstore")
        site.more = f"setenv PYTHONPATH {last_release.path}"
    if "scripts" in released_parts:
        site.scripts = last_release.path / "raftstore/deploy/openvpn"
    if "configuration" in released_parts:
        site.server = re.sub("setenv RAFTSTORE_SOCKET .*", "", site.server)
    async with site:
        first = await site.log_in(at=1)
        second = await site.log_in(at=1, instance=TCP)
        await until(lambda: not first.processes[-1].is_running, "the first device is sent away")
        api = site.clients["vpn-1"]  # A login elsewhere could not take a session that is less than five seconds old.
        await api.migrate("alice", expected_version=(await api.get("alice")).state_version, to="vpn-2")
        third = await site.log_in(at=2)
        assert not await is_served(second, TCP.address)
        third.processes[-1].terminate()
        assert await site.wait_detached() == "DETACHED"
