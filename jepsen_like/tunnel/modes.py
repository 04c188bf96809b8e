"""A site for each mode of the gateways, with the network that the mode is for."""

import contextlib
import shlex
from collections.abc import Mapping
from pathlib import Path

from jepsen_like.tunnel.balancer import HEALTH_PORT, Balancer, translate
from jepsen_like.tunnel.networks import INTERFACE, VXLAN, Lan, RoutedNetwork, addresses
from jepsen_like.tunnel.site import LAN, ROUTED, TRANSLATING, ModeSite, Order, Setup
from raftstore import deploy
from raftstore.config.tables import BALANCED, FLOATING, SHARED
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.testing.network import CLIENTS, GatewayNetwork

ANNOUNCE_ROUTE = deploy.path("announce-route")


class SharedSite(ModeSite):
    """Gateways with two network interfaces. All of them receive every client's packets."""

    networks = (LAN,)
    lacks = ("rehash",)
    concern_one = ("move", *ModeSite.concern_one)

    def __init__(self, setup: Setup, timing: Mapping[str, int] | None) -> None:
        super().__init__(setup, timing, GatewayNetwork(gateways=3))

    async def order_to_move(self, client: str, owner: str) -> Order:
        """Move only this client."""
        return await self.order_to_migrate(client, owner)


class FloatingSite(ModeSite):
    """One gateway holds the virtual IP.

    On a LAN it announces that by gratuitous ARP or NDP. In a routed network it runs the example `announce-route`, which
    also moves the clients' ranges, so that the inside host's replies reach the same gateway.
    """

    networks = (ROUTED, LAN)
    lacks = ("rehash", "outer")

    def __init__(self, setup: Setup, timing: Mapping[str, int] | None) -> None:
        net = RoutedNetwork(gateways=3) if setup.network == ROUTED else Lan(gateways=3)
        super().__init__(setup, timing, net, outer=INTERFACE, inner=INTERFACE)
        self._programs: dict[str, Path] = {}
        if isinstance(net, RoutedNetwork):
            net.check_sources()
            self._programs = {node_id: self._write_program(node_id, net) for node_id in self.node_ids}

    def _write_program(self, node_id: str, net: RoutedNetwork) -> Path:
        """Write a wrapper that configures `announce-route`. A gateway whose cable is pulled cannot reach the router."""
        settings = {
            "ON_ROUTER": f"nsenter --target {net.router.pid} --net",
            "VIA": " ".join(addresses(self.number_of(node_id))),
            "RANGES": " ".join(CLIENTS),
            "EPOCH_DIR": str(self.directory),
        }
        lines = [
            "#!/bin/sh -e",
            f"ip link show {INTERFACE} | grep -q LOWER_UP",
            f"sleep {self.setup.announce_delay_ms / 1_000}",
            *(f"export {name}={shlex.quote(value)}" for name, value in settings.items()),
            f'exec {shlex.quote(str(ANNOUNCE_ROUTE))} "$@"',
        ]
        path = self.directory / f"{node_id}.announce"
        path.write_text("\n".join(lines) + "\n")
        path.chmod(0o700)
        return path

    def options(self, node_id: str) -> list[str]:
        """Add the program that announces the address, if the network needs one."""
        announce = ["--announce", str(self._programs[node_id])] if self._programs else []
        return [*super().options(node_id), *announce]

    async def order_to_move(self, client: str, owner: str) -> Order:
        """Move the address, which all clients follow."""
        return await self.order_to_migrate(ADDRESS, owner)


class BalancedSite(ModeSite):
    """A balancer chooses a gateway for each flow.

    The same applies to the inside host's answers, so the gateways are joined by a VXLAN, which is their inner network.
    """

    networks = (ROUTED, TRANSLATING)
    lacks = ("move", "outer", "roam")

    def __init__(self, setup: Setup, timing: Mapping[str, int] | None) -> None:
        net = RoutedNetwork(gateways=3)
        net.add_vxlan()
        keys: dict[str, object] = {"outer": INTERFACE, "inner": VXLAN, "health_port": HEALTH_PORT}
        if setup.network == TRANSLATING:
            translate(net, setup.address)
            keys |= {"address": "", "endpoint": setup.endpoint}
        self._cleanup = contextlib.ExitStack()
        super().__init__(setup, timing, net, **keys)
        self._balancer = Balancer(net, setup, self.directory / "balancer.log")
        self._cleanup.callback(self._balancer.close)

    async def order_to_move(self, client: str, owner: str) -> Order:
        """Make the balancer choose among the other gateways, although this one stays healthy."""

        async def order() -> bool:
            self._balancer.avoid([self.number_of(owner)])
            return True

        return order

    def heal_network(self) -> None:
        """Let the balancer choose among all gateways."""
        self._balancer.avoid([])

    def is_network_whole(self) -> bool:
        """Return whether the balancer sends to all gateways."""
        return self._balancer.uses_all

    def close(self) -> None:
        """Stop the balancer before its router is removed."""
        try:
            self._cleanup.close()
        finally:
            super().close()


SITES: dict[str, type[SharedSite | FloatingSite | BalancedSite]] = {
    SHARED: SharedSite,
    FLOATING: FloatingSite,
    BALANCED: BalancedSite,
}
