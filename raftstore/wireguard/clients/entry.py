"""The entry of a client in the shared table, which is all that the gateways know about it."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_interface
from typing import NamedTuple

import orjson

from raftstore.errors import InvalidArgument
from raftstore.members import LEVEL_MIN
from raftstore.system.programs import CommandError
from raftstore.system.shell import shell_command

CLIENTS = "wireguard/"  # The names of the clients' entries in the shared table begin with this.
DISABLED = "wireguard-off/"  # The entry of a disabled client stands under this name instead, which no gateway reads.
LABELS = "wireguard-label/"  # A label that was changed stands here, because a changed entry interrupts its tunnel.
FULL_ENTRY_LEVEL = 2  # A gateway that speaks only protocol level 1 reads no more than the first three fields.

KEEPALIVE_S_MAX = 65_535  # as in WireGuard

Host = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,47}")
_UNSAFE = re.compile(
    r"""[\x00-\x1f\x7f-\x9f]                             # control characters
      | [\u2028\u2029]                                  # line and paragraph separators
      | [\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]  # bidirectional controls
      | [\ud800-\udfff]                                 # surrogates, which cannot be encoded
    """,
    re.VERBOSE,
)


class ClientEntry(NamedTuple):
    """What all gateways know about a client. It is in the shared table, under `CLIENTS` and the client's name.

    The client's session has the client's name as its id. The address of a removed client may go to another one at once,
    because gateways serve a new entry only when a whole lease has passed. By then the former gateway has stopped.
    """

    key: str  # the client's public key
    addresses: tuple[str, ...]  # on the inside, such as "10.0.0.129" and "fd00::8:1"
    server_key: str  # the public key that the client expects of its gateway
    label: str | None = None  # free text for people
    sealed_key: str | None = None  # its preshared key, encrypted (`keys.py`)
    networks: tuple[str, ...] = ()  # that lie behind it, such as "192.168.7.0/24"
    endpoint: str | None = None  # "host:port" that the gateway dials
    keepalive: int | None = None  # every so many seconds the gateway sends it a packet

    @property
    def level(self) -> int:
        """The protocol level that a cluster needs for this entry, so that no gateway misreads it."""
        is_full = self.sealed_key or self.networks or self.endpoint or self.keepalive
        return FULL_ENTRY_LEVEL if is_full else LEVEL_MIN

    def pack(self) -> bytes:
        """Return the value for the table. It is a new one each time.

        A client may be removed and added again while a gateway is cut off, and its address may have gone to another one
        in between. If the value were the former one, that gateway would notice nothing and serve the client at once.
        """
        fields = {name: value for name, value in self._asdict().items() if value or name not in self._field_defaults}
        return with_new_nonce(orjson.dumps(fields))

    @classmethod
    def read(cls, value: bytes) -> ClientEntry:
        """Return what `pack` has packed. Fields of a newer release are ignored."""
        fields = orjson.loads(value)
        return cls(
            key=fields["key"],
            addresses=tuple(fields["addresses"]),
            server_key=fields["server_key"],
            label=fields.get("label"),
            sealed_key=fields.get("sealed_key"),
            networks=tuple(fields.get("networks", ())),
            endpoint=fields.get("endpoint"),
            keepalive=fields.get("keepalive"),
        )


def with_new_nonce(value: bytes) -> bytes:
    """Return a value that says the same and is another one, as `ClientEntry.pack` explains. Unknown fields stay."""
    return orjson.dumps(orjson.loads(value) | {"written": secrets.token_hex(8)})


def pack_label(entry: ClientEntry) -> bytes:
    """Return the value under `LABELS`. It names the key, because an earlier release removes a client without it."""
    return orjson.dumps({"key": entry.key, "label": entry.label})


def _with_label(entry: ClientEntry, value: bytes | None) -> ClientEntry:
    fields = {} if value is None else orjson.loads(value)
    return entry._replace(label=fields["label"]) if fields and fields["key"] == entry.key else entry


def clients_in(entries: Mapping[str, bytes], prefix: str = CLIENTS) -> dict[str, ClientEntry]:
    """Return the clients that are in the shared table, by their names. Raises CommandError if one cannot be read.

    With the prefix DISABLED these are the disabled ones.
    """
    found = {}
    for name in (name.removeprefix(prefix) for name in entries if name.startswith(prefix)):
        try:
            found[name] = _with_label(ClientEntry.read(entries[prefix + name]), entries.get(LABELS + name))
        except (KeyError, TypeError, ValueError):
            raise unreadable(name) from None
    return found


def all_clients_in(entries: Mapping[str, bytes]) -> dict[str, ClientEntry]:
    """Return the enabled and the disabled clients together."""
    return clients_in(entries, DISABLED) | clients_in(entries)


def unreadable(name: str) -> CommandError:
    """Return the error for a client whose entry is damaged. Other programs may write into the table, too."""
    problem = f"the entry for {name} in the shared table is unreadable"
    return CommandError(f"{problem}; run `{shell_command('raftstore wireguard remove', name)}`")


def printable(text: str) -> str:
    """Return free text, such as a label, as one line that cannot steer a terminal. What could is escaped as in Python.

    `str.isprintable` is too strict for this, because ordinary text has joiners and spaces of other widths.
    """
    return _UNSAFE.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def check_name(name: str) -> str:
    """Return the name if a client may have it. Otherwise raise InvalidArgument."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument("name", "use 1 to 48 letters, digits, dots, - and _, starting with a letter or a digit")
    return name


def one_address(text: str) -> IPv4Address | IPv6Address:
    """Read an address, which may end in /32 or /128 as in the files of WireGuard."""
    bare = text.strip().replace("%", " ")  # No address here belongs to one device only.
    try:
        if "/" not in bare:
            return ip_address(bare)
        typed = ip_interface(bare)
    except ValueError:
        raise InvalidArgument("address", f"{text!r} is not an IP address") from None
    if typed.network.num_addresses > 1:
        raise InvalidArgument("address", f"{typed} is a network; give single addresses, and use --network for networks")
    return typed.ip
