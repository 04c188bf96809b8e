"""Finds out whether the machine forwards the packets of a hook's clients, by its sysctls and its firewall.

Only the hook knows whether its VPN is meant to forward anything, so it names the networks that its clients reach. A
device is *blocked* if no connection to any of them can work. Whatever is uncertain counts as passing, because a wrong
alarm moves clients: a rule that depends on the client or the host, or one that accepts packets at any interface.
"""

import asyncio
import math
import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_network

from raftstore.gateway.checks import Fault, HealthCheck
from raftstore.gateway.loops import Loops
from raftstore.hook.program import HookBusyError, HookError, HookProgram
from raftstore.system.firewall.listing import (
    IN_PROCESS_MAX_CHARS,
    LISTED_CHARS_PER_S,
    UNREADABLE,
    Listing,
    find_drop,
    list_firewall,
)
from raftstore.system.firewall.model import Packet, RuleTable
from raftstore.system.ip_stack import EVERYWHERE, Network, setting
from raftstore.system.programs import CommandError, call_in_child, run

FORWARDING_INTERVAL_S = 10.0  # between two checks that a hook's machine forwards, unless its firewall is very large
FORWARDING_CONFIRM_S = 1.0  # A failed check is repeated after this, because a firewall may drop packets while it loads.
ROUTES_MAX = 64  # Only so many of a device's networks are checked.
FORWARDING = "its forwarding"  # the loop's name in the log

Routes = dict[str, list[str]]  # the networks that the clients of each device reach

_ROUTE = re.compile(r"([^\s/]+) (\S+)")


class ForwardingWatch:
    """Calls the hook's word `routes`, and checks the machine. Other threads only read its attributes."""

    def __init__(self, program: HookProgram, loops: Loops) -> None:
        self._program = program
        self._loops = loops
        self._check = HealthCheck(fall=2)
        self._has_routes = HealthCheck(fall=2)
        self._is_running = False
        self._is_current = False  # whether the last run has finished
        self._due_s = -math.inf
        self.routes: Routes = {}
        self.blocks_all = False  # whether the fault concerns every device

    @property
    def fault(self) -> Fault | None:
        """Why a device is blocked, or None."""
        return self._check.fault

    def warnings(self) -> list[str]:
        """Warn if the hook does not name its routes. Thread-safe."""
        fault = self._has_routes.fault
        return [] if fault is None else [f"it cannot tell which networks it must forward to: {fault.why}"]

    def start(self) -> None:
        """Start checking, if the program declares the word."""
        if self._program.declares("routes"):
            self._is_running = True
            self._loops.repeat(FORWARDING, self._inspect_if_due, FORWARDING_INTERVAL_S)

    async def examine(self) -> bool:
        """Check again now. Returns False if that was inconclusive."""
        if not self._is_running:
            return True
        self._due_s = -math.inf
        await self._loops.once_more(FORWARDING)
        return self._is_current

    async def _inspect_if_due(self) -> None:
        self._is_current = False
        if asyncio.get_running_loop().time() >= self._due_s:
            await self._read_routes()
            await self._check.run(self._inspect, FORWARDING_CONFIRM_S)
            self._is_current = True

    async def _read_routes(self) -> None:
        """After a failure, the last routes most likely still apply."""
        try:
            self.routes = parse_routes(await self._program.query("routes"))
        except HookBusyError:
            return
        except HookError as problem:
            self._has_routes.note(str(problem))
        else:
            self._has_routes.note(None)

    async def _inspect(self) -> str | None:
        routes = self.routes
        if not routes:
            return None
        listing = await asyncio.to_thread(list_firewall)
        self._due_s = asyncio.get_running_loop().time() + listing.size / LISTED_CHARS_PER_S
        if listing.size <= IN_PROCESS_MAX_CHARS:
            problems = await asyncio.to_thread(find_blocked, listing.texts, routes)
        else:
            problems = await asyncio.to_thread(call_in_child, find_blocked, listing.texts, routes)
        self.blocks_all = len(problems) == len(routes)
        return problems[0] if problems else None


def parse_routes(output: bytes) -> Routes:
    """Return what `routes` has printed. Raises HookError if a line is not a device and a network."""
    routes: Routes = {}
    for line in filter(None, map(str.strip, output.decode(errors="replace").splitlines())):
        found = _ROUTE.fullmatch(line)
        try:
            network = ip_network(found[2] if found else "", strict=False)
        except ValueError:
            network = None
        if found is None or network is None:
            raise HookError(f"the hook has printed {line[:80]!r}, which is not a device and a network")
        networks = routes.setdefault(found[1], [])
        if len(networks) < ROUTES_MAX:
            networks.append(str(network))
    return routes


def find_blocked(firewall: list[tuple[int, str]], routes: Routes) -> list[str]:
    """Return the cause and the remedy for each blocked device. `firewall` has the texts of a `Listing`."""
    tables, _ = Listing(firewall).parse()
    devices = [name for _, name in socket.if_nameindex() if name != "lo"]
    problems = []
    for tunnel in filter(devices.__contains__, routes):
        exits = [device for device in devices if device != tunnel]
        if problem := _why_blocked(tables, tunnel, exits, _beyond(tunnel, routes[tunnel])):
            problems.append(problem)
    return problems


def _beyond(tunnel: str, texts: Iterable[str]) -> Iterator[Network]:
    """Yield the networks that need forwarding. As with WireGuard, IPv6 counts only in a VPN without IPv4."""
    networks = [ip_network(text) for text in texts]
    version = min(network.version for network in networks)
    return (network for network in networks if network.version == version and not _ends_here(tunnel, network))


def _ends_here(tunnel: str, network: Network) -> bool:
    """Return whether a network is on this machine or among its clients, which a VPN may connect by itself."""
    if network.network_address.is_unspecified:
        return False
    try:
        route = run("ip", "route", "get", str(network.network_address))
    except CommandError:
        return False
    return route.startswith("local ") or f" dev {tunnel} " in route


def _why_blocked(
    tables: Sequence[RuleTable], tunnel: str, exits: Sequence[str], networks: Iterable[Network]
) -> str | None:
    first = None
    for network in networks:
        why = _why_switched_off(tunnel, exits, network) or _why_dropped(tables, tunnel, exits, network)
        if why is None:
            return None
        first = first or f"it forwards nothing between {tunnel} and {network}, because {why}"
    return first


def _why_switched_off(tunnel: str, exits: Sequence[str], network: Network) -> str | None:
    def forwards(device: str) -> bool:
        if network.version == 4:
            return setting(f"ipv4/conf/{device}/forwarding") != 0
        return setting("ipv6/conf/all/forwarding") != 0 or bool(setting(f"ipv6/conf/{device}/force_forwarding"))

    if forwards(tunnel) and any(map(forwards, exits)):
        return None
    if network.version == 6:
        name = "net.ipv6.conf.all.forwarding"
    elif setting("ipv4/ip_forward"):  # Writing it again would change nothing.
        name = f"net.ipv4.conf.{'*' if forwards(tunnel) else tunnel}.forwarding"
    else:
        name = "net.ipv4.ip_forward"
    return f"forwarding is off; set {name}=1 in /etc/sysctl.d, and run `sysctl --system`"


def _why_dropped(tables: Sequence[RuleTable], tunnel: str, exits: Sequence[str], network: Network) -> str | None:
    clients = EVERYWHERE[network.version]  # Fixed addresses and sites lie outside the pool.
    ways = [(device, protocol) for device in exits for protocol in ("tcp", "udp")]

    def from_clients(state: str) -> list[Packet]:
        return [Packet("forward", tunnel, to, clients, network, protocol, state) for to, protocol in ways]

    def to_clients(state: str) -> list[Packet]:
        return [Packet("forward", by, tunnel, network, clients, protocol, state) for by, protocol in ways]

    try:  # A connection needs its first packet to pass in one direction, and the reply in the other.
        outwards = find_drop(tables, from_clients("new")) or find_drop(tables, to_clients("established"))
        inwards = outwards and (find_drop(tables, to_clients("new")) or find_drop(tables, from_clients("established")))
    except UNREADABLE:  # Values in rules are parsed only when a packet reaches them.
        return None
    return f"{outwards} drops those packets; accept them, and their replies" if inwards else None
