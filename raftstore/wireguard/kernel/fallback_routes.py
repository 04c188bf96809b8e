"""Routes for clients that this gateway does not serve. Without them, such packets would take the default route.

    10.8.0.0/24 dev eth1                     The gateway that serves the client answers ARP or NDP there.
    192.168.7.0/24 via 10.8.0.7 dev eth1     A site is reached via its address.
    blackhole 10.8.0.0/24                    This remains when eth1 goes down. Each site has one too.

Their metrics are high, so that routes to served clients win, as does an operator's route for the same network. The
metric also identifies the owner: it is derived from the interface index of the gateway's device.
"""

import socket
from collections.abc import Collection, Iterable, Mapping
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.routes import FALLBACK_METRICS, NextHop
from raftstore.wireguard.kernel.state import KEPT, Network

Ways = Mapping[Network, NextHop | None]  # the next hop for each destination, or None to drop the packets


class _Place(NamedTuple):
    """The key by which the kernel identifies a route."""

    destination: Network
    metric: int

    def __str__(self) -> str:
        return f"{self.destination} metric {self.metric} {KEPT}"


def set_fallback_routes(tunnel: str, ways: Ways) -> bool:
    """Reconcile the fallback routes of the gateway with this device, and return whether any changed.

    If the kernel rejects one, the others are still set, and CommandError is raised.
    """
    metric = _metric_of(socket.if_nametoindex(tunnel))
    wanted: dict[_Place, NextHop | None] = {_Place(destination, metric + 1): None for destination in ways}
    hops = ((destination, hop) for destination, hop in ways.items() if hop is not None)
    # The kernel accepts an IPv6 next hop only if it already has a route to it.
    wanted |= {_Place(to, metric): hop for to, hop in sorted(hops, key=lambda way: way[1].router is not None)}
    current = _current_routes([tunnel])
    lines = [_replacing(place, hop) for place, hop in wanted.items() if (place, hop) not in current.items()]
    return _change([*lines, *(f"route del {place}" for place in current if place not in wanted)])


def remove_fallback_routes(tunnels: Collection[str], covering: Collection[kernel.Address] | None = None) -> None:
    """Remove the routes of the gateway with these devices. With `covering`, only those that cover such a host."""
    places = (
        p for p in _current_routes(tunnels) if covering is None or any(host in p.destination for host in covering)
    )
    _change(f"route del {place}" for place in places)


def has_fallback_routes(tunnels: Collection[str]) -> bool:
    """Return whether `remove_fallback_routes` would remove anything."""
    return bool(_current_routes(tunnels))


def site_addresses(tunnel: str) -> set[kernel.Address]:
    """Return the next hops of the kernel's routes to sites."""
    return {ip_address(hop.router) for hop in _current_routes([tunnel]).values() if hop is not None and hop.router}


def _metric_of(device_number: int) -> int:
    return FALLBACK_METRICS[2 * device_number % len(FALLBACK_METRICS)]


def _current_routes(tunnels: Collection[str]) -> dict[_Place, NextHop | None]:
    """Skip the routes of other gateways on this machine. Those of a deleted device count as ours."""
    others = (number for number, name in socket.if_nameindex() if name not in tunnels)
    of_others = {_metric_of(number) + step for number in others for step in (0, 1)}
    found = {}
    for version in kernel.ip_versions():
        for entry in kernel.ip_json(f"-{version}", "route", "show", "table", "all", *KEPT.split()):
            metric = entry.get("metric", 0)
            if metric in FALLBACK_METRICS and metric not in of_others and "table" not in entry:
                hop = None if "type" in entry else NextHop(entry["dev"], entry.get("gateway"))
                found[_Place(ip_network(entry["dst"]), metric)] = hop
    return found


def _replacing(place: _Place, hop: NextHop | None) -> str:
    if hop is None:
        return f"route replace blackhole {place}"
    if hop.router is None:
        return f"route replace {place} dev {hop.device}"
    return (
        f"route replace {place} dev {hop.device} via {hop.router}{' onlink' if place.destination.version == 4 else ''}"
    )


def _change(lines: Iterable[str]) -> bool:
    if text := "\n".join(lines):
        run("ip", "-force", "-batch", "-", text=text, ignore=error_texts.ENTRY_IS_GONE)
    return bool(text)
