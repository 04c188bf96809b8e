"""Operators copy the OpenVPN scripts before or after they upgrade the node, and may keep their configurations."""

import re

import pytest

from jepsen_like.tunnel.waiting import until
from tests.examples.openvpn_denials import DENYING, assert_refused, wait_for_warning, with_denials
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


async def test_status_names_a_released_gateway_that_cannot_enforce_a_denial(last_release):
    site = with_denials(OpenVpnGateways(UDP, more=DENYING))
    current, start_node = site.program, site.start_node

    def start_with_its_release(node_id):
        site.program = (lambda: last_release.command("raftstore")) if node_id == "vpn-3" else current
        start_node(node_id)
        site.program = current

    site.start_node = start_with_its_release
    (site.directory / "vpn-1.clients/alice").write_text("disable\n")
    async with site:
        await wait_for_warning(site, "vpn-1", "may get in at vpn-3. Upgrade")
        await assert_refused(site, "alice", 2)
        await site.log_in("bob", 3)


async def test_beside_a_released_node_the_scripts_refuse_a_second_connect_line(last_release):
    site = OpenVpnGateways(UDP, size=1)
    site.program = lambda: last_release.command("raftstore")
    site.server = f"client-connect /bin/false\n{site.server}"
    async with site:
        await assert_refused(site, "alice", 1)
        await wait_for_warning(site, "vpn-1", "has both `client-connect /bin/false` and")
