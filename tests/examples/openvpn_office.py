"""OpenVPN gateways with a pool each, in front of a LAN whose host answers only through a gateway that forwards."""

import asyncio
import re
from collections.abc import Sequence
from typing import Any

from jepsen_like.tunnel.waiting import until
from raftstore.config.timings import DISTANT
from raftstore.hook.watch import CHECK_INTERVAL_S
from raftstore.node.gateway_api import HEALTHY_FOR_MS
from raftstore.testing.network import INSIDE, SIDES, Namespace
from tests.examples.openvpn_rig import ONCE, UDP, Instance, OpenVpnGateways, is_served

SERVER = "10.0.0.50"  # in the network that the manual's servers push
REACTION_S = 3 * CHECK_INTERVAL_S + HEALTHY_FOR_MS / 1_000  # A wrong alarm would have moved clients by then.


class Office(OpenVpnGateways):
    """`netmask` sets the size of the pools."""

    def __init__(self, netmask: str = "255.255.255.0", **settings: Any) -> None:
        super().__init__(UDP, takeover="auto", timing=DISTANT.keys, **settings)
        self._netmask = netmask
        self.net.inside.ip(f"address add {SERVER} dev inner")
        for number, host in enumerate(self.hosts.values(), 1):
            host.ip(f"route add 10.0.0.0/24 via {INSIDE[0]}")
            self.net.inside.ip(f"route add 10.8.{number}.0/24 via {SIDES['inner'][0]}.{number}")

    def start_server(self, node_id: str, instance: Instance) -> None:
        super().start_server(node_id, instance._replace(settings=f"server 10.8.{node_id[-1]}.0 {self._netmask}"))

    def push_no_route(self) -> None:
        self.server = re.sub('push "route .*', "", self.server)

    def connect(self, name: str, at: Sequence[int] = (), more: str = "") -> Namespace:
        device = self.new_device()
        self.start_client(device, name, at, more=more)
        return device

    async def wait_traffic(self, *devices: Namespace) -> None:
        for device in devices:
            await until(lambda: is_served(device, SERVER), "the client reaches the LAN")  # noqa: B023

    async def owner(self, name: str) -> str:
        return (await self.clients["vpn-1"].get(name)).owner

    async def wait_unready(self, node_id: str, words: str) -> None:
        async def is_unready() -> bool:
            status = await self.status(node_id)
            return status is not None and words in (status["not_ready"] or "")

        await until(is_unready, f"{node_id} is not ready, because {words}")

    async def settle_crowd(self) -> dict[str, Namespace]:
        """Connect two clients to each gateway. They exit if they are disturbed."""
        crowd = {f"{letter}-{n}": self.connect(f"{letter}-{n}", [n], ONCE) for letter in "ab" for n in (1, 2, 3)}
        for name, device in crowd.items():
            await until(lambda: is_served(device, f"10.8.{name[-1]}.1"), f"{name} is served")  # noqa: B023
        return crowd

    async def check_undisturbed(self, crowd: dict[str, Namespace], *node_ids: str) -> None:
        """Watch these gateways for as long as they could take to react. Then each must take a new client."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + REACTION_S
        while loop.time() < end_s:
            for node_id in node_ids:
                status = await self.clients[node_id].status()
                assert status["ready"], status["not_ready"]
            await asyncio.sleep(1)
        for node_id in node_ids:
            crowd[f"late-{node_id[-1]}"] = self.connect(f"late-{node_id[-1]}", [int(node_id[-1])], ONCE)
        for name, device in crowd.items():
            if f"vpn-{name[-1]}" in node_ids:
                await until(lambda: is_served(device, f"10.8.{name[-1]}.1"), f"{name} is served")  # noqa: B023
