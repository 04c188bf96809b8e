"""A client's entry in the shared table, which is all that the gateways know about it."""

import re
import secrets
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_interface
from typing import NamedTuple

import orjson

from raftstore.errors import InvalidArgument
from raftstore.protocol import gateway_names
from raftstore.system.programs import CommandError
from raftstore.system.shell import shell_command

CLIENTS = gateway_names.CLIENTS  # key prefix of client entries in the shared table
DISABLED = "wireguard-off/"  # A disabled client's entry moves under this prefix, which no gateway reads.
LABELS = "wireguard-label/"  # A changed label is stored here, because changing the entry interrupts the tunnel.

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
    """What all gateways know about a client. It is stored in the shared table under `CLIENTS` plus its name.

    The client's name is also its session id. A removed client's address can be reused immediately, because gateways
    serve a new entry only after a full lease has passed. By then the previous gateway has stopped.
    """

    key: str  # the client's public key
    addresses: tuple[str, ...]  # inside the tunnel, such as "10.0.0.129" and "fd00::8:1"
    server_key: str  # the public key that the client expects its gateway to have
    label: str | None = None  # free text
    sealed_key: str | None = None  # its preshared key, encrypted (`keys.py`)
    networks: tuple[str, ...] = ()  # networks behind it, such as "192.168.7.0/24"
    endpoint: str | None = None  # "host:port" that the gateway dials
    keepalive: int | None = None  # the gateway's persistent keepalive interval, in seconds
    allow: tuple[str, ...] = ()  # its access list (`access.py`), or none if it is not restricted

    @property
    def is_well_typed(self) -> bool:
        """Whether its texts are texts. `read` does not check that, and other programs can write to the table."""
        optional = filter(None, (self.label, self.sealed_key, self.endpoint))
        texts = (self.key, *self.addresses, *self.networks, *self.allow, *optional)
        return all(isinstance(text, str) for text in texts)

    def pack(self) -> bytes:
        """Serialize the entry for the table. The value is different on every call.

        A client may be removed and added again while a gateway is partitioned, and its address may have gone to another
        client in between. If the value were unchanged, that gateway would not notice and would serve the client
        immediately.

        A restricted client's addresses are stored with its access list. A release that knows no lists would ignore
        one, but cannot read an entry without addresses. So it neither serves nor rewrites such a client.
        """
        fields = {name: value for name, value in self._asdict().items() if value or name not in self._field_defaults}
        if self.allow:
            fields["restricted"] = {name: fields.pop(name) for name in ("addresses", "allow")}
        return with_new_nonce(orjson.dumps(fields))

    @classmethod
    def read(cls, value: bytes) -> ClientEntry:
        """Parse a value written by `pack`. Fields added by a newer release are ignored."""
        fields = orjson.loads(value)
        restricted = fields["restricted"] if "restricted" in fields else None
        if restricted is not None and not restricted["allow"]:
            raise ValueError("its access list is empty")
        return cls(
            key=fields["key"],
            addresses=tuple((restricted or fields)["addresses"]),
            server_key=fields["server_key"],
            label=fields.get("label"),
            sealed_key=fields.get("sealed_key"),
            networks=tuple(fields.get("networks", ())),
            endpoint=fields.get("endpoint"),
            keepalive=fields.get("keepalive"),
            allow=tuple(restricted["allow"]) if restricted else (),
        )


def with_new_nonce(value: bytes) -> bytes:
    """Return an equivalent value with different bytes; `ClientEntry.pack` explains why. Unknown fields are kept."""
    return orjson.dumps(orjson.loads(value) | {"written": secrets.token_hex(8)})


def pack_label(entry: ClientEntry) -> bytes:
    """Return the value for `LABELS`. It includes the key, because a stored label may have outlived its client."""
    return orjson.dumps({"key": entry.key, "label": entry.label})


def _with_label(entry: ClientEntry, value: bytes | None) -> ClientEntry:
    fields = {} if value is None else orjson.loads(value)
    return entry._replace(label=fields["label"]) if fields and fields["key"] == entry.key else entry


def clients_in(entries: Mapping[str, bytes], prefix: str = CLIENTS) -> dict[str, ClientEntry]:
    """Return the clients in the shared table, by name. Raises CommandError if an entry is unreadable.

    Pass the prefix DISABLED to get the disabled clients.
    """
    found = {}
    for name in (name.removeprefix(prefix) for name in entries if name.startswith(prefix)):
        try:
            found[name] = _with_label(ClientEntry.read(entries[prefix + name]), entries.get(LABELS + name))
        except KeyError, TypeError, ValueError:
            raise unreadable(name) from None
    return found


def all_clients_in(entries: Mapping[str, bytes]) -> dict[str, ClientEntry]:
    """Return all clients, both enabled and disabled."""
    return clients_in(entries, DISABLED) | clients_in(entries)


def unreadable(name: str) -> CommandError:
    """Return the error for a client whose entry is corrupt. Other programs can write to the table too."""
    problem = f"the entry for {name} in the shared table is unreadable"
    return CommandError(f"{problem}; run `{shell_command('raftstore wireguard remove', name)}`")


def printable(text: str) -> str:
    """Return free text, such as a label, as one line with terminal control characters escaped as in Python.

    `str.isprintable` is too strict for this, because ordinary text contains joiners and non-standard spaces.
    """
    return _UNSAFE.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def check_name(name: str) -> str:
    """Return the name if it is a valid client name, or raise InvalidArgument."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument("name", "use 1 to 48 letters, digits, dots, - and _, starting with a letter or a digit")
    return name


def one_address(text: str) -> IPv4Address | IPv6Address:
    """Parse a single address, which may end in /32 or /128 as in WireGuard's files."""
    bare = text.strip().replace("%", " ")  # Reject zone ids: these addresses are not scoped to an interface.
    try:
        if "/" not in bare:
            return ip_address(bare)
        typed = ip_interface(bare)
    except ValueError:
        raise InvalidArgument("address", f"{text!r} is not an IP address") from None
    if typed.network.num_addresses > 1:
        raise InvalidArgument("address", f"{typed} is a network; give single addresses, and use --network for networks")
    return typed.ip
