"""Finds out whether WireGuard's packets can leave this machine: the kernel has a route, and its router answers.

The kernel trusts its neighbour entry of a dead router for up to 45 s. So the router is asked by ARP or NDP, just as the
kernel would ask it. Nothing is sent to a client, and nothing is changed. All functions block.
"""

from __future__ import annotations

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

QUESTIONS = 3  # A router is dead if it answers none of so many. The kernel asks as often.
ANSWER_S = 0.7  # for each of them
ROUTERS_MAX = 2  # So many are asked in one check. Further ones are taken to answer.

_ETHERNET = 1
_DISCARD_PORT = 9
_LOOPBACK = ip_address("127.0.0.1")  # It has a route, which tells a failure of `ip` from a missing route.


def unreachable(settings: WireguardTable, hosts: Collection[Address]) -> dict[Address, str]:
    """Return those of the hosts to which WireGuard cannot send, each with the reason and its remedy."""
    selector = f"ipproto {socket.IPPROTO_UDP} sport {settings.port}"
    questions = "\n".join(f"route get {host} {selector}" for host in (_LOOPBACK, *hosts))
    # A host without a route is an error for `ip`. Here it is an answer, so every message is ignored.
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
    """A router that the kernel does not ask either counts as alive, and so does one that this process may not ask."""
    try:
        if int.from_bytes(ask_device(device, HARDWARE_ADDRESS)[:2], sys.byteorder) != _ETHERNET:
            return False
        source = _source_towards(device, router)
        # A question in the name of the virtual IP would take that address from its holder.
        if source == virtual_ip or _answers(device, router, socket.inet_aton(source)):
            return False
    except OSError:
        return False
    fixed = kernel.ip_json("neighbour", "show", "to", str(router), "dev", device, "nud", "permanent", "nud", "noarp")
    link = kernel.links().get(device)
    return not fixed and link is not None and link.has_arp


def _source_towards(device: str, router: Address) -> str:
    """Return the source for an ARP request. A router that boots may take a request without one for a conflict."""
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
