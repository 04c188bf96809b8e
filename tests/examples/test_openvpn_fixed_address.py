"""Follows the reference's way to move the route with a client that has a fixed address and a site."""

import re

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore.config.timings import DISTANT
from raftstore.testing.network import SIDES
from tests.examples.openvpn_rig import DETAILS, UDP, OpenVpnGateways, is_served, printed

pytestmark = pytest.mark.real_clock

INNER = SIDES["inner"][0]
FIXED, IN_THE_SITE = "10.8.0.200", "192.168.7.1"


class Lan(OpenVpnGateways):
    """A program that enters the router's namespace stands in for `ssh`."""

    def __init__(self):
        super().__init__(UDP, takeover="auto", timing=DISTANT.keys)
        self.router = self.net.add_host(inner=254)
        [recipe] = re.findall(r"```sh\n(#!/bin/sh\nvia=.*?)```", DETAILS.read_text(), re.DOTALL)
        ssh = " ".join(map(str, self.router.enter))
        (self._keys / "move-route").write_text(recipe.replace("ssh -o BatchMode=yes 10.0.0.254", ssh))
        (self._keys / "move-route").chmod(0o755)
        (self._keys / "clients").mkdir()
        (self._keys / "clients/branch").write_text(printed("ifconfig-push [^\n]*"))
        self.server = self.server.replace("10.0.0.0", f"{INNER}.0").replace("/usr/bin:/bin", "/usr/bin:/usr/sbin")

    def start_server(self, node_id, instance):
        lines = printed("client-config-dir /etc/openvpn/clients").replace("10.0.0.1", f"{INNER}.{node_id[-1]}")
        self.hosts[node_id].set_sysctls({"ipv4/ip_forward": 1})
        super().start_server(node_id, instance._replace(settings=f"{lines}server 10.8.{node_id[-1]}.0 255.255.255.0"))

    async def wait_reached(self, but=None):
        """Return the gateway through which the router reaches the client and its site."""

        async def owner():
            session = await self.clients["vpn-1"].get("branch")
            is_reached = await is_served(self.router, FIXED) and await is_served(self.router, IN_THE_SITE)
            return session.owner != but and is_reached and session.owner

        await until(lambda: is_served(self.router, FIXED), "the client is reached")
        return await until(owner, f"the client and its site are reached, and not through {but}")


async def test_the_route_follows_the_client():
    async with Lan() as lan:
        device = lan.new_device()
        device.ip(f"address add {IN_THE_SITE} dev lo")
        lan.start_client(device, "branch")
        assert await lan.wait_reached() == "vpn-1"
        await lan.clients["vpn-1"].drain()
        assert await lan.wait_reached(but="vpn-1") in ("vpn-2", "vpn-3")
