"""Operators copy the OpenVPN scripts before they upgrade the node, so these must work with the last release."""

from jepsen_like.tunnel.waiting import until
from tests.examples.openvpn_rig import TCP, UDP, OpenVpnGateways, is_served
from tests.released.releases import RELEASES


async def test_the_current_scripts_work_with_released_nodes_and_commands(tree_of):
    released = tree_of(RELEASES[-1])
    site = OpenVpnGateways(UDP, TCP, more=f"setenv PYTHONPATH {released.path}")
    site.program = lambda: released.command("raftstore")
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
