"""Checks whether WireGuard's packets can leave this machine: the kernel has a route, and the router responds.

The kernel keeps trusting a dead router's neighbour entry for up to 45 s. So we probe the router with ARP or NDP, just
as the kernel would. Nothing is sent to a client, and nothing is changed. All functions block.
"""

import json
import selectors
import socket
import sys
import time
from collections.abc import Collection
from contextlib import closing
from ipaddress import ip_address

from raftstore.config import WireguardTable
from raftstore.system import error_texts
from raftstore.system.programs import HARDWARE_ADDRESS, CommandError, ask_device, run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.neighbours import AddressSocket
from raftstore.wireguard.kernel.state import Address

QUESTIONS = 3  # A router is dead if it answers none of this many probes. The kernel sends as many.
ANSWER_S = 0.7  # the timeout for each probe
ROUTERS_MAX = 2  # This many routers are probed per check. Any others are assumed to respond.

_ETHERNET = 1
_DISCARD_PORT = 9
_LOOPBACK = ip_address("127.0.0.1")  # It always has a route, which distinguishes a failing `ip` from a missing route.


def unreachable(settings: WireguardTable, hosts: Collection[Address]) -> dict[Address, str]:
    """Return the hosts that WireGuard cannot send to, each with the reason and the remedy."""
    selector = f"ipproto {socket.IPPROTO_UDP} sport {settings.port}"
    questions = "\n".join(f"route get {host} {selector}" for host in (_LOOPBACK, *hosts))
    # `ip` treats a host without a route as an error. Here that is a valid result, so all errors are ignored.
    said = run("ip", "-json", "-force", "-batch", "-", text=questions, ignore=error_texts.ANY_ERROR)
    routes = [route for line in said.splitlines() if line.endswith("]") for route in json.loads(line)]
    routed = {ip_address(route["dst"]) for route in routes}
    if _LOOPBACK not in routed:
        raise CommandError(f"`ip route get {_LOOPBACK}` failed, so the routes to clients cannot be checked")
    found = {
        host: f"there is no route to {host}; add one, such as a default route through {settings.outer}"
        for host in hosts
        if host not in routed
    }
    behind: dict[tuple[str, str], list[Address]] = {}
    for route in routes:
        if router := route.get("gateway") or route.get("via", {}).get("host"):
            behind.setdefault((route["dev"], router), []).append(ip_address(route["dst"]))
    for device, router in list(behind)[:ROUTERS_MAX]:
        if _is_dead(device, ip_address(router), settings.address):
            why = f"the router {router} does not answer on {device}; check the router, the switch port and its VLAN"
            found |= dict.fromkeys(behind[device, router], why)
    return found


def _is_dead(device: str, router: Address, virtual_ip: str) -> bool:
    """Return whether a router fails to answer.

    A router counts as alive if the kernel would not probe it either, or if this process is not allowed to.
    """
    try:
        if int.from_bytes(ask_device(device, HARDWARE_ADDRESS)[:2], sys.byteorder) != _ETHERNET:
            return False
        source = _source_towards(device, router)
        # A request from the virtual IP would steal that address from its holder.
        if source == virtual_ip or _answers(device, router, socket.inet_aton(source)):
            return False
    except OSError:
        return False
    fixed = kernel.ip_json("neighbour", "show", "to", str(router), "dev", device, "nud", "permanent", "nud", "noarp")
    link = kernel.links().get(device)
    return not fixed and link is not None and link.has_arp


def _source_towards(device: str, router: Address) -> str:
    """Return the source for an ARP request. A booting router may mistake a request without one for a conflict."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as chooser:
        if router.version == 4:  # For NDP the kernel chooses.
            chooser.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
            chooser.connect((str(router), _DISCARD_PORT))  # This sends nothing.
        return str(chooser.getsockname()[0])


def _answers(device: str, router: Address, source: bytes) -> bool:
    with closing(AddressSocket(device, router)) as asker, selectors.DefaultSelector() as selector:
        selector.register(asker.socket, selectors.EVENT_READ)
        for _ in range(QUESTIONS):
            asker.ask(source=source)
            until_s = time.monotonic() + ANSWER_S
            while (left_s := until_s - time.monotonic()) > 0 and selector.select(left_s):
                if asker.receive().claimed_by is not None:
                    return True
    return False
