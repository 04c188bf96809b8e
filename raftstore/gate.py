"""Stops the kernel from forwarding packets when this node's lease has ended, even if the node hangs or is dead.

A VPN such as WireGuard forwards packets in the kernel or in a process of its own, and neither asks `owns()`. A node
that is stopped or killed cannot remove its sessions from there, so two gateways could carry one client. A `Gate` lets
packets pass only until a deadline. The deadline is an absolute time on CLOCK_BOOTTIME, by which a node also counts its
lease. Small BPF programs on the network devices compare the two for each packet, so nobody has to act in time.

**The order that callers must keep:**

1. Attach the gate to a device before the device gets its first peer, and attach again when `is_attached` is false.
2. Read the end of the lease. Then remove the peers of all sessions that this node does not own, because others may have
   taken them over. Only then call `open_until`.
3. Never add a duration to a later look at the clock. If the process is stopped between reading and writing, it later
   writes a time that has passed, which does no harm. The kernel sees either the old deadline or the new one, because
   eight aligned bytes are written at once.
4. For a graceful shutdown, end the renewals, call `shut`, and only then tell the cluster that this node leaves.

**What stays when this process ends:** the deadline, which is pinned in a bpffs, and the programs, which the devices
hold. A restarted process finds the old deadline, which goes on to hold until `open_until` is called. `attach_tunnel`
and the like replace the old programs without letting a packet slip through.

**The gate must run first,** because an earlier program could accept a packet. So each program is a `tc` filter with
priority 1 and, since Linux 6.6, also the first tcx program of its device.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import struct
import weakref
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from raftstore.errors import InvalidArgument
from raftstore.gate_placement import Code, GatePlacement, Place
from raftstore.system import bpf
from raftstore.system.bpf import BpfDeniedError, GateError
from raftstore.system.clock import SystemClock
from raftstore.system.disk import OsFile
from raftstore.system.programs import HARDWARE_ADDRESS, NotReadyYet, ask_device, run
from raftstore.system.shell import quoted

__all__ = [
    "FOR_GOOD",
    "OPEN_MAX_NS",
    "BpfDeniedError",
    "DeviceMissingError",
    "Gate",
    "GateError",
    "find_obstacle",
    "try_out",
]

OPEN_MAX_NS = 600 * 10**9  # No lease is longer. A later deadline is a mistake, such as the time of another clock.
# So many addresses of each IP version `attach_hosts` takes in the life of a process. It refuses further ones.
HOSTS_MAX = 65_536

FOR_GOOD = (1 << 64) - 1  # the deadline of a gate on which nobody counts any more, because its node runs without one

_LOCKS: dict[str, OsFile] = {}  # the gates that this process uses, each with an open file that locks it until the end
_MAP_VALUE_BYTES = 16  # the deadline and the version
# The deadline in the map of a shut gate. Releases without tcx write 0, which switches our tcx programs off. After a
# rollback those still read the same map, but their `Passage` is out of date, so they would drop a standby's probes.
# Such a release has its `tc` filters, for which 0 and 1 mean the same.
_SHUT = 1
_LINK_HEADER_BYTES = {1: 14, 772: 14, 512: 0, 519: 0, 65534: 0}  # Ethernet, loopback, PPP, raw IP, devices like tun
_IP_PROTOCOLS = {"tcp": 6, "udp": 17}

# The programs are in the assembly language of `raftstore/system/bpf.py`. A packet that is too short for a load passes,
# because it cannot hold what the program looks for.
_ARP = "jne r0 {arp} pass\n"
_NEIGHBOUR_ADVERTISEMENT = """
        jne r0 {ipv6} pass
        ldb {ip}+6
        jne r0 58 pass              # ICMPv6
        ldb {ip}+40
        jne r0 136 pass
"""
_CLAIMS = {4: (_ARP, 14), 6: (_NEIGHBOUR_ADVERTISEMENT, 48)}  # with the place of the claimed address
# The key is on the stack. It has eight bytes for each four of the address, because some kernels refuse narrow stores.
_IS_AMONG_HOSTS = """
        address r1 r1 {hosts}       # The second r1 is no register. It says that this is the map itself.
        address2
        movx r2 r10
        add r2 -32
        call 1                      # Look the key up.
        jeq r0 0 pass
"""
# A tcx program begins with this. So an open gate reads no packet, and hands even a truncated one to the next program.
_IS_SHUT_FOR_TCX = """
        movx r6 r1
        address r1 r2 {deadline}
        address2
        read8 r7 r1
        jeq r7 0 pass               # See `_SHUT`.
        call 125
        jltx r0 r7 pass
        movx r1 r6
"""
_CHECK = """
        address r1 r2 {deadline}    # Here r2 is no register. It says that the address is in a map.
        address2
        read8 r7 r1                 # r7 = the deadline
        call 125                    # r0 = CLOCK_BOOTTIME of the kernel
        jltx r0 r7 pass
        mov r0 2                    # Drop the packet.
        exit
pass:   mov r0 -1                   # Go on with the next tcx program or filter of the device, if there is one.
        exit
"""


class DeviceMissingError(GateError, NotReadyYet):
    """The network device does not exist. At boot it may appear later."""


class Passage(NamedTuple):
    """Programs that stand before a gate's own check, and may let a packet pass. Only a warm standby has them."""

    ingress: str = ""
    egress: str = ""
    values: Mapping[str, int] = {}  # for the names in the programs


_NO_PASSAGE = Passage()


class Gate:
    """Lets packets pass until a deadline. Make it with `Gate.open`.

    `open_until` and `shut` take microseconds. The other methods run the command `tc` in the network namespace of the
    calling thread. Do not call them in an event loop.
    """

    why_bypassed: str | None = None
    """A sentence while another program stays ahead, so that the gate guarantees nothing. `is_attached` updates it."""

    def __init__(self, path: str, descriptor: int) -> None:
        self._map = descriptor
        self.bpffs = os.path.dirname(path)
        if descriptor != bpf.NO_MAP:
            weakref.finalize(self, os.close, descriptor)
        self._deadline, self._version = bpf.mapped_numbers(descriptor, 2)
        self._placement = GatePlacement(self.bpffs, os.path.basename(path).removeprefix("raftstore-"))
        self._tunnels: set[str] = set()
        self._host_maps: dict[int, int] = {}  # the descriptor of the set of `attach_hosts`, by IP version
        self._hosts: set[IPv4Address | IPv6Address] = set()

    @classmethod
    def open(cls, name: str, *, bpffs: str = "/sys/fs/bpf", watch: bool = False) -> Gate:
        """Return the gate of this name with the deadline that it has. A new gate is shut.

        Only one process can use a gate, and others can `watch` its deadline. So give each node of a machine a name of
        its own, even if the nodes belong to different clusters. `bpffs` is where the kernel's file system for BPF is
        mounted.
        """
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,32}", name):
            raise InvalidArgument("name", "use 1 to 32 letters, digits, - and _")
        _check_clock()
        bpf.check_bpffs(bpffs)
        path = f"{bpffs}/raftstore-{name}"
        try:
            gate = cls(path, bpf.open_pinned(path))
        except FileNotFoundError:
            gate = cls(path, bpf.create_map(_MAP_VALUE_BYTES))
            gate.shut()
            bpf.pin(gate._map, path)
        if not watch:
            _lock(path)
            if gate._deadline.value == 0:  # A release without tcx has shut it.
                gate._deadline.value = _SHUT
        return gate

    @classmethod
    def left_behind(cls, name: str, *, bpffs: str = "/sys/fs/bpf") -> Gate | None:
        """Return the gate of this name if the kernel has one. This needs no rights if it has none."""
        return cls.open(name, bpffs=bpffs) if os.path.exists(f"{bpffs}/raftstore-{name}") else None

    def attach_tunnel(self, device: str, *, _passage: Passage = _NO_PASSAGE) -> None:
        """Gate every packet that enters or leaves through `device`, the device of the VPN."""
        self._attach(device, "tunnel", {"ingress": _passage.ingress, "egress": _passage.egress}, **_passage.values)
        self._tunnels.add(device)

    def attach_port(self, device: str, port: int, protocol: str = "udp", *, _passage: Passage = _NO_PASSAGE) -> None:
        """Gate what comes in through `device` for this UDP or TCP port, and what goes out from the port."""
        if protocol not in _IP_PROTOCOLS or not 0 < port < 1 << 16:
            raise InvalidArgument("port", "use 1 to 65535, and the protocol udp or tcp")
        programs = {"ingress": bpf.MATCH_PORT + _passage.ingress, "egress": bpf.MATCH_PORT + _passage.egress}
        values = {"protocol": _IP_PROTOCOLS[protocol], "port": port, **_passage.values}
        self._attach(device, f"{protocol}-{port}", programs, **values)

    def attach_addresses(self, device: str, clients: str) -> None:
        """Gate the ARP and NDP answers that claim an address of `clients`, such as "10.0.0.128/26", for this machine.

        `device` leads to the inside hosts. Without this, a dead gateway would go on to attract the clients' packets.
        Of this machine's own addresses, only those on a device of `attach_tunnel` may lie in the range.
        """
        try:
            network = ip_network(clients)
        except ValueError as problem:
            raise InvalidArgument("clients", str(problem)) from None
        for own in self._own_addresses():
            if own in network:
                raise InvalidArgument("clients", f"{network} contains {own}, which is an address of this machine")
        program, at = _CLAIMS[network.version]
        for i in range(0, network.max_prefixlen // 8, 4):  # Compare the claimed address, four bytes at a time.
            wanted, mask = (struct.unpack_from("!I", a.packed, i)[0] for a in (network[0], network.netmask))
            program += f"ldw {{ip}}+{at + i}\n and r0 {mask}\n jne32 r0 {wanted} pass\n"
        self._attach(device, use_of_range(network), {"egress": program})

    def attach_hosts(self, device: str, addresses: Iterable[str]) -> None:
        """Do what `attach_addresses` does for single addresses, with one filter for any number of them.

        Each call adds to the addresses of this object, on all its devices. The first one for a device replaces those of
        an earlier process, so name all that this machine still claims. The machine's own addresses are left out.
        """
        try:
            hosts = set(map(ip_address, addresses)) - self._own_addresses()
        except ValueError as problem:
            raise InvalidArgument("addresses", str(problem)) from None
        for version in {host.version for host in hosts}:
            words = 1 if version == 4 else 4
            self._add_hosts(version, words, {host for host in hosts if host.version == version})
            program, at = _CLAIMS[version]
            program += "".join(f"ldw {{ip}}+{at + 4 * i}\n write8x r10 r0 +{8 * i - 32}\n" for i in range(words))
            programs = {"egress": program + _IS_AMONG_HOSTS}
            self._attach(device, use_of_hosts(version), programs, hosts=self._host_maps[version])

    def _add_hosts(self, version: int, words: int, hosts: set[IPv4Address | IPv6Address]) -> None:
        if sum(host.version == version for host in self._hosts | hosts) > HOSTS_MAX:
            raise GateError(f"the gate takes at most {HOSTS_MAX} single IPv{version} addresses; gate their range")
        if version not in self._host_maps:
            self._host_maps[version] = bpf.create_set(8 * words, HOSTS_MAX)
            weakref.finalize(self, os.close, self._host_maps[version])
        for host in hosts - self._hosts:
            key = struct.pack(f"={words}Q", *struct.unpack(f"!{words}I", host.packed))
            bpf.add_to_set(self._host_maps[version], key)
            self._hosts.add(host)

    def _own_addresses(self) -> set[IPv4Address | IPv6Address]:
        """A shut gate must not hide this machine from the others. It would get no lease, and the gate never open."""
        entries = [entry for entry in json.loads(run("ip", "-json", "address")) if entry["ifname"] not in self._tunnels]
        return {ip_address(info["local"]) for entry in entries for info in entry["addr_info"]}

    def _attach(self, device: str, use: str, programs: dict[str, str], **values: int) -> None:
        link_type = _link_type(device)
        if any(programs.values()) and link_type not in _LINK_HEADER_BYTES:  # An empty program reads no packet.
            raise GateError(f"{device} has the link type {link_type}; gate a port on Ethernet, PPP or IP devices only")
        values |= {"ip": _LINK_HEADER_BYTES.get(link_type, 0), "deadline": self._map}
        values |= bpf.ETHER_TYPES
        if obstacle := find_obstacle(device, programs):
            raise GateError("; ".join(obstacle))
        for direction, program in programs.items():
            values["side"] = 2 if direction == "ingress" else 0  # Our port is the destination of what comes in.
            code = Code(_assemble(program, values), _assemble(program, values, first=_IS_SHUT_FOR_TCX))
            self._placement.attach(Place(device, direction, use), code, is_exclusive="hosts" not in values)
        self.why_bypassed = self._placement.why_bypassed()

    def is_attached(self) -> bool:
        """Return whether the devices still have all that this object has attached, and keep the gate first on them.

        A device that was removed and made anew has lost it, and lets everything pass. Look about once a second, and
        always before you add a peer. If this is false, attach everything again.

        If another program has been put before the gate, this call puts the gate first again. `why_bypassed` tells if
        that does not help.
        """
        is_attached = self._placement.check()
        self.why_bypassed = self._placement.why_bypassed()
        return is_attached

    def has_tcx_changed(self) -> bool:
        """Return whether the devices have other tcx programs than `is_attached` has last seen. This runs no command.

        It is for callers that ask `is_attached` only after a netlink notification, because tcx sends none.
        """
        return self._placement.has_tcx_changed()

    def forget(self, device: str, handle: str | None = None) -> None:
        """Let `is_attached` ask no more for the filters of this device, or for those with this handle. They stay."""
        self._placement.forget(device, handle)

    @property
    def deadline_ns(self) -> int:
        """Until when packets pass, on CLOCK_BOOTTIME. 0 means that the gate was shut or never opened."""
        deadline_ns = self._deadline.value
        return 0 if deadline_ns == _SHUT else deadline_ns

    @property
    def version(self) -> int:
        """The version of your table of peers that the last `open_until` has named. It outlives the process."""
        return self._version.value

    def open_until(self, boottime_ns: int, version: int = 0) -> None:
        """Let packets pass until this time, even if the gate is shut. First remove the peers that are not yours."""
        if not 0 <= boottime_ns <= SystemClock.now_ns() + OPEN_MAX_NS and boottime_ns != FOR_GOOD:
            raise InvalidArgument("boottime_ns", "this cannot be the end of a lease on CLOCK_BOOTTIME")
        self._version.value = version
        self._deadline.value = boottime_ns or _SHUT

    def shut(self) -> None:
        """Let nothing pass from now on."""
        self.open_until(0)


def use_of_range(clients: IPv4Network | IPv6Network) -> str:
    """Return how the name of the filter ends that `attach_addresses` makes."""
    return re.sub(r"\W", "_", str(clients))


def use_of_hosts(version: int) -> str:
    """Return how the name of the filter ends that `attach_hosts` makes for this IP version."""
    return f"hosts_{version}"


def find_obstacle(device: str, directions: Iterable[str]) -> tuple[str, str] | None:
    """Return what another program has on this device that leaves no room for a gate, and the remedy. Changes nothing.

    The gate must have priority 1, because a filter before it could let a packet pass after the deadline. The kernel
    allows only one kind of filter and one protocol for each priority. Other `bpf` filters and tcx programs are no
    obstacle, because the gate goes before them.
    """
    if re.search(r"^qdisc ingress ", run("tc", "qdisc", "show", "dev", device), re.MULTILINE):
        problem = f"{device} needs a qdisc `clsact`, which takes the place of `ingress`"
        removal = f"tc qdisc del dev {quoted(device)} ingress"
        return problem, f"let the program that has added it use `clsact`, and run `{removal}`"
    for direction in directions:
        shown = run("tc", "filter", "show", "dev", device, direction)
        for protocol, kind in re.findall(r"^filter protocol (\S+) pref 1 (\S+) (?!chain [1-9])", shown, re.MULTILINE):
            if (protocol, kind) != ("all", "bpf"):
                problem = f"the gate needs priority 1 on {device} ({direction}), where a {kind} filter is already"
                return problem, f"give it a higher number; `tc filter show dev {quoted(device)} {direction}` shows it"
    return None


def _check_clock() -> None:
    """Refuse a process in a time namespace, because the kernel's programs see another time. Some kernels have none."""
    with contextlib.suppress(FileNotFoundError), open("/proc/self/timens_offsets") as offsets:
        if re.search("[1-9]", offsets.read()):
            raise GateError("the clock of this process is not the kernel's; run it outside of time namespaces")


def try_out(bpffs: str = "/sys/fs/bpf") -> None:
    """Raise GateError if no gate can work here. The program that this loads is not attached or pinned, and vanishes."""
    _check_clock()
    bpf.check_bpffs(bpffs)
    deadline = bpf.create_map(_MAP_VALUE_BYTES)
    try:
        os.close(bpf.load_filter(_assemble("", {"deadline": deadline})))
    finally:
        os.close(deadline)


def _assemble(program: str, values: dict[str, int], first: str = "") -> bytes:
    """Return a program that gates the packets which `program` picks."""
    return bpf.assemble((first + bpf.BEGIN + program + _CHECK).format(**values))


def _lock(path: str) -> None:
    """Refuse a gate that another process uses. Each of the two would keep it open for the other one's clients."""
    if path not in _LOCKS:
        os.makedirs(f"{path}+lock", exist_ok=True)  # A pinned map cannot be locked itself.
        opened = OsFile(os.open(f"{path}+lock", os.O_RDONLY))  # A forked child does not keep it.
        try:
            fcntl.flock(opened.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            opened.close()
            problem = f"another process uses the gate {path}; give each node of this machine a name of its own"
            raise GateError(problem) from None
        _LOCKS[path] = opened


def _link_type(device: str) -> int:
    """Return the kernel's number for the kind of this device, which tells where the IP header begins."""
    try:
        return int.from_bytes(ask_device(device, HARDWARE_ADDRESS)[:2], "little")
    except OSError:
        problem = f"there is no network device {device}; create it first, in this network namespace"
        raise DeviceMissingError(problem) from None
