"""A gateway with a released node or released scripts sees fewer faults, so no client is sent there for them."""

import socket

import pytest

from tests.examples.openvpn_office import Office
from tests.examples.openvpn_rig import SCRIPTS

pytestmark = pytest.mark.timeout(400)


class MixedOffice(Office):
    """vpn-2 has the released node, and vpn-3 the released scripts. No machine forwards."""

    def __init__(self, release):
        super().__init__()
        self._release = release
        for host in self.hosts.values():
            host.set_sysctls({"ipv4/ip_forward": 0})

    def start(self, *node_ids):
        for node_id in node_ids:
            self._is_released = node_id == "vpn-2"
            self.scripts = self._release.path / "raftstore/deploy/openvpn" if node_id == "vpn-3" else SCRIPTS
            super().start(node_id)

    def program(self):
        return self._release.command("raftstore") if self._is_released else super().program()


async def test_no_client_is_disturbed_beside_released_parts(last_release):
    """The released hook cannot tell a dashboard from a hung OpenVPN."""
    async with MixedOffice(last_release) as site:
        crowd = await site.settle_crowd()
        with socket.socket(socket.AF_UNIX) as dashboard:
            dashboard.connect(f"{site.directory}/vpn-3.openvpn")
            await site.check_undisturbed(crowd, *site.hosts)
            ranks = [(await site.status(node_id))["fitness"] for node_id in site.hosts]
        assert ranks == ["doubtful", "healthy", "healthy"]
