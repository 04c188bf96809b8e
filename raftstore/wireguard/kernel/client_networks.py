"""The networks behind clients, such as the LAN of a branch office.

The gateway that serves a client routes its networks into the tunnel. These routes have the protocol `MARK`. There are
no proxy entries, so nothing attracts packets to a dead gateway, and the gate on the tunnel is enough. Inside hosts need
a route. One by way of the client's own address follows the client from gateway to gateway.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import ip_network

from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.state import MARK, Network

# A larger network, such as half of the Internet, would take the place of the default route.
IPV4_PREFIX_MIN = 8
IPV6_PREFIX_MIN = 7


def routed_networks(version: int, *selectors: str) -> list[Network]:
    """Ask the kernel which networks the gateways of this machine route to their clients."""
    entries = kernel.ip_json(f"-{version}", "route", "show", "table", "all", "protocol", str(MARK), *selectors)
    return [ip_network(entry["dst"]) for entry in entries if "table" not in entry and entry["dst"] != "default"]


class ClientNetworks:
    """The routes through the device `tunnel` to networks behind clients. Those of others stay as they are."""

    def __init__(self, tunnel: str) -> None:
        self._tunnel = tunnel
        self.ours: dict[str, Network] = {}  # by their texts. Only these are ever released.

    def adopt(self) -> set[str]:
        """Take over the routes of an earlier process, and return their networks."""
        self.ours = {network: ip_network(network) for network in self.routed()}
        return set(self.ours)

    def routed(self) -> set[str]:
        """Ask the kernel which networks it sends into the tunnel. It forgets them when the tunnel is switched off."""
        return {str(network) for v in kernel.ip_versions() for network in routed_networks(v, "dev", self._tunnel)}

    def claim(self, networks: Collection[str]) -> None:
        """Send packets for these networks into the tunnel, even if they have a route by way of another gateway."""
        self.ours |= {network: ip_network(network) for network in networks}
        if any(":" in network for network in networks):
            kernel.ensure_setting(f"ipv6/conf/{self._tunnel}/disable_ipv6", 0)
        self._change("prepend", networks, ignore=error_texts.ENTRY_EXISTS)

    def release(self, networks: Iterable[str], *, has_tunnel: bool = True) -> bool:
        """Route these networks no more, and return whether any of them was ours. A tunnel takes its routes along."""
        ours = self.ours.keys() & networks
        if has_tunnel:
            self._change("del", ours, ignore=error_texts.ENTRY_IS_GONE)
        for network in ours:
            del self.ours[network]
        return bool(ours)

    def _change(self, verb: str, networks: Collection[str], *, ignore: tuple[str, ...]) -> None:
        # Each IP version has another least metric.
        lines = [f"route {verb} {n} dev {self._tunnel} protocol {MARK} metric {1 if ':' in n else 0}" for n in networks]
        if lines:
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=ignore)


def why_not_routable(network: Network) -> str | None:
    """Return why no gateway routes this network to a client, whatever its machine is like, or None."""
    if network.prefixlen < (IPV4_PREFIX_MIN if network.version == 4 else IPV6_PREFIX_MIN):
        return "is so large that it would override the default route"
    if network.is_multicast or network.is_link_local or network.is_loopback or not int(network.broadcast_address):
        return "cannot be routed"
    return None
