"""The networks behind clients, such as the LAN of a branch office.

The gateway that serves a client routes its networks into the tunnel. These routes have protocol `MARK`. There are no
proxy entries, so nothing attracts packets to a dead gateway, and the gate on the tunnel is enough. Inside hosts need a
route. A route via the client's own address follows the client from gateway to gateway.
"""

from collections.abc import Collection, Iterable
from ipaddress import ip_network

from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.state import MARK, Network


def routed_networks(version: int, *selectors: str) -> list[Network]:
    """Return the networks that the gateways on this machine route to their clients."""
    entries = kernel.ip_json(f"-{version}", "route", "show", "table", "all", "protocol", str(MARK), *selectors)
    return [ip_network(entry["dst"]) for entry in entries if "table" not in entry and entry["dst"] != "default"]


class ClientNetworks:
    """Manages the routes through `tunnel` to networks behind clients. Routes that are not ours are left alone."""

    def __init__(self, tunnel: str) -> None:
        self._tunnel = tunnel
        self.ours: dict[str, Network] = {}  # by CIDR string. Only these are ever released.

    def adopt(self) -> set[str]:
        """Adopt the routes of a previous process, and return their networks."""
        self.ours = {network: ip_network(network) for network in self.routed()}
        return set(self.ours)

    def routed(self) -> set[str]:
        """Return the networks that the kernel routes into the tunnel. It drops them when the tunnel goes down."""
        return {str(network) for v in kernel.ip_versions() for network in routed_networks(v, "dev", self._tunnel)}

    def claim(self, networks: Collection[str]) -> None:
        """Route these networks into the tunnel, even if they have a route via another gateway."""
        self.ours |= {network: ip_network(network) for network in networks}
        if any(":" in network for network in networks):
            kernel.ensure_setting(f"ipv6/conf/{self._tunnel}/disable_ipv6", 0)
        self._change("prepend", networks, ignore=error_texts.ENTRY_EXISTS)

    def release(self, networks: Iterable[str], *, has_tunnel: bool = True) -> bool:
        """Remove the routes to these networks, and return whether any was ours. A deleted tunnel has none left."""
        ours = self.ours.keys() & networks
        if has_tunnel:
            self._change("del", ours, ignore=error_texts.ENTRY_IS_GONE)
        for network in ours:
            del self.ours[network]
        return bool(ours)

    def _change(self, verb: str, networks: Collection[str], *, ignore: tuple[str, ...]) -> None:
        # The lowest metric differs between IPv4 and IPv6.
        lines = [f"route {verb} {n} dev {self._tunnel} protocol {MARK} metric {1 if ':' in n else 0}" for n in networks]
        if lines:
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=ignore)
