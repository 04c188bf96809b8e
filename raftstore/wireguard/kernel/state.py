"""Reads the kernel's devices, rules and sysctls as typed values, in the calling thread's network namespace.

`ip -Numeric` prints numbers instead of the table and protocol names that files in /etc may define.
"""

import socket
import struct
import sys
from collections.abc import Iterable, Sequence
from ipaddress import (
    IPv4Interface,
    IPv6Interface,
    ip_interface,
)
from typing import Any, NamedTuple

import orjson

from raftstore.system import apparmor, error_texts
from raftstore.system.ip_stack import EVERYWHERE as EVERYWHERE
from raftstore.system.ip_stack import SETTINGS as SETTINGS
from raftstore.system.ip_stack import TABLES as TABLES
from raftstore.system.ip_stack import Address as Address
from raftstore.system.ip_stack import Network as Network
from raftstore.system.ip_stack import covers as covers
from raftstore.system.ip_stack import ip_versions as ip_versions
from raftstore.system.ip_stack import setting as setting
from raftstore.system.programs import FLAGS, CommandError, NotReadyYet, ask_device, run
from raftstore.wireguard.kernel.netlink import dump, read_attributes

MARK = 82  # identifies a gateway's own proxy entries, forwarding sysctls and rules
MAIN_TABLE = 254
LOCAL_TABLE = 255
# systemd-networkd removes all routes and rules that it does not manage, except those with this protocol.
KEPT = "protocol kernel"

_KERNEL_PROTOCOL = "2"
_IFF_UP = 0x1
_IFF_RUNNING = 0x40
_RTM_GETLINK = 18
_IFLA_LINKINFO = 18
_IFLA_IFALIAS = 20
_IFLA_GROUP = 27
_IFLA_CARRIER = 33
_INFO_KIND = 1
_INFO_SLAVE_KIND = 4
_LINK = struct.Struct("=4xi8x")  # ifinfomsg: the interface index
# These do not distinguish one rule from another.
_RULE_DETAILS = {"priority", "protocol", "iif_detached", "sport_mask"}


class Link(NamedTuple):
    """A network device."""

    name: str
    number: int  # the interface index, which changes when a device is recreated
    kind: str  # such as "wireguard", "tun" or "veth". It is empty for a physical NIC.
    alias: str
    mtu: int
    is_up: bool
    has_arp: bool
    is_port: bool  # of a bridge or a bond, in which case its packets count as the master's
    addresses: tuple[IPv4Interface | IPv6Interface, ...]  # excluding the IPv6 link-local ones, which the kernel assigns
    has_carrier: bool = True  # A tun device has one while a process is attached to it, even if it is down.
    group: int = 0


class _Details(NamedTuple):
    alias: str
    kind: str
    kind_of_master: str
    has_carrier: bool
    group: int


class RoutingRule(NamedTuple):
    """A policy routing rule."""

    priority: int
    fields: dict[str, Any]  # its selectors and its action, as `ip` names them
    is_kept: bool  # whether it has the protocol in `KEPT`


def links() -> dict[str, Link]:
    """Return all network devices by name."""
    found = {}
    entries = ip_json("address", "show")
    by_number = _details()
    for entry in entries:
        if (details := by_number.get(entry["ifindex"])) is None:
            continue  # It was just removed.
        addresses = (ip_interface(f"{info['local']}/{info['prefixlen']}") for info in entry["addr_info"])
        found[entry["ifname"]] = Link(
            name=entry["ifname"],
            number=entry["ifindex"],
            kind=details.kind,
            alias=details.alias,
            mtu=entry["mtu"],
            is_port=details.kind_of_master in ("bridge", "bond"),
            is_up="UP" in entry["flags"],
            has_arp={"NOARP", "LOOPBACK"}.isdisjoint(entry["flags"]),
            addresses=tuple(address for address in addresses if address.version == 4 or not address.is_link_local),
            has_carrier=details.has_carrier,
            group=details.group,
        )
    return found


def _details() -> dict[int, _Details]:
    """Return the details of each device by interface index.

    `ip -details` shows them too, but the version in Ubuntu 24.04 crashes on a VXLAN device under newer kernels.
    """
    found = {}
    try:
        for message in dump(_RTM_GETLINK, _LINK.pack(0)):
            attributes = read_attributes(message[_LINK.size :])
            info = read_attributes(attributes.get(_IFLA_LINKINFO, b""))
            texts = (attributes.get(_IFLA_IFALIAS, b""), info.get(_INFO_KIND, b""), info.get(_INFO_SLAVE_KIND, b""))
            (number,) = _LINK.unpack_from(message)
            alias, kind, kind_of_master = (text.rstrip(b"\0").decode(errors="replace") for text in texts)
            has_carrier = attributes.get(_IFLA_CARRIER) != b"\0"
            group = int.from_bytes(attributes.get(_IFLA_GROUP, b""), sys.byteorder)
            found[number] = _Details(alias, kind, kind_of_master, has_carrier, group)
    except OSError as problem:
        raise NotReadyYet(f"cannot list the network devices: {problem}") from None
    return found


def number_of(device: str) -> int:
    """Return the interface index of a device, or 0 if it does not exist."""
    try:
        return socket.if_nametoindex(device)
    except OSError:
        return 0


def has_link(device: str) -> bool:
    """Return whether the device is up and has a carrier. This takes microseconds."""
    try:
        flags = int.from_bytes(ask_device(device, FLAGS)[:2], "little")
    except OSError:  # There is no such device.
        return False
    return ~flags & (_IFF_UP | _IFF_RUNNING) == 0


def rules(version: int) -> list[RoutingRule]:
    """Return the policy routing rules for this IP version."""
    return [
        RoutingRule(
            priority=entry["priority"],
            fields={name: value for name, value in entry.items() if name not in _RULE_DETAILS},
            is_kept=entry.get("protocol") == _KERNEL_PROTOCOL,
        )
        for entry in ip_json(f"-{version}", "-details", "rule", "show", ignore=error_texts.NO_POLICY_ROUTING)
    ]


def ip_json(*words: str, ignore: Sequence[str] = ()) -> list[dict[str, Any]]:
    """Return the entries that `ip` lists."""
    said = run("ip", "-Numeric", "-json", *words, ignore=ignore)
    return orjson.loads(said) if said.rstrip().endswith("]") else []  # After an error, the JSON is incomplete.


def ip_batch(version: int, lines: Iterable[str], ignore: Sequence[str] = ()) -> None:
    """Apply these `ip` commands in order, stopping at the first failure."""
    if text := "\n".join(lines):
        run("ip", f"-{version}", *(["-force"] if ignore else []), "-batch", "-", text=text, ignore=ignore)


def settings_like(pattern: str) -> list[str]:
    """Return the names of the sysctls that match a pattern such as "ipv6/conf/*/forwarding"."""
    return sorted(str(path.relative_to(SETTINGS)) for path in SETTINGS.glob(pattern))


def ensure_setting(name: str, value: int) -> list[str]:
    """Set a sysctl unless it already has this value. Returns a list with its path if it was changed."""
    path = SETTINGS / name
    try:
        if setting(name) == value:  # It may be read-only and already correct.
            return []
        path.write_text(str(value))
    except FileNotFoundError:
        raise NotReadyYet(f"{path} does not exist; check the name of the network device") from None
    except OSError as problem:
        advice = "run this as root, or set it before you start"
        if isinstance(problem, PermissionError) and (confinement := apparmor.confinement()):
            advice = f"{confinement}; {apparmor.REMEDY}"
        raise CommandError(f"{path} cannot be set to {value} ({problem.strerror}); {advice}") from None
    return [str(path)]
