"""What a client needs: an entry in the shared table, and a configuration for the stock WireGuard program."""

from __future__ import annotations

import io
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_interface, ip_network
from pathlib import Path
from typing import IO, Literal, NamedTuple

import orjson
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from raftstore.errors import ConfigError, InvalidArgument
from raftstore.members import LEVEL_MIN
from raftstore.system.programs import CommandError
from raftstore.system.text_files import QUOTES, read_named, with_plain_spaces

KEEPALIVE_S = 25  # Most NATs forget a client that is silent for longer than 30 seconds.

CLIENTS = "wireguard/"  # The names of the clients' entries in the shared table begin with this.
DISABLED = "wireguard-off/"  # The entry of a disabled client stands under this name instead, which no gateway reads.
FULL_ENTRY_LEVEL = 2  # A gateway that speaks only protocol level 1 reads no more than the first three fields.

KEY_LENGTH = 44  # characters of base64
KEY_FILE_BYTES_MAX = 65_536  # room for comments beside the key

Network = IPv4Network | IPv6Network

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,47}")
_KEY_LABEL = re.compile(r"(private|public|preshared) ?key ?[=:]", re.IGNORECASE)  # as in wg0.conf and in `wg show`
_KEY_PRINTERS = {"private": "wg genkey", "public": "wg pubkey", "preshared": "wg genpsk"}

KeyKind = Literal["private", "public", "preshared"]


class ClientEntry(NamedTuple):
    """What all gateways know about a client. It is in the shared table, under `CLIENTS` and the client's name.

    The client's session has the client's name as its id. The address of a removed client may go to another one at once,
    because gateways serve a new entry only when a whole lease has passed. By then the former gateway has stopped.
    """

    key: str  # the client's public key
    addresses: tuple[str, ...]  # on the inside, such as "10.0.0.129" and "fd00::8:1"
    server_key: str  # the public key that the client expects of its gateway
    label: str | None = None  # free text for people
    sealed_key: str | None = None  # its preshared key, encrypted (`sealing.py`)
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
        return written_anew(orjson.dumps(fields))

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


def written_anew(value: bytes) -> bytes:
    """Return a value that says the same and is another one, as `ClientEntry.pack` explains. Unknown fields stay."""
    return orjson.dumps(orjson.loads(value) | {"written": secrets.token_hex(8)})


def clients_in(entries: Mapping[str, bytes], prefix: str = CLIENTS) -> dict[str, ClientEntry]:
    """Return the clients that are in the shared table, by their names. Raises CommandError if one cannot be read.

    With the prefix DISABLED these are the disabled ones.
    """
    found = {}
    for name in (name.removeprefix(prefix) for name in entries if name.startswith(prefix)):
        try:
            found[name] = ClientEntry.read(entries[prefix + name])
        except (KeyError, TypeError, ValueError):
            raise unreadable(name) from None
    return found


def all_clients_in(entries: Mapping[str, bytes]) -> dict[str, ClientEntry]:
    """Return the enabled and the disabled clients together."""
    return clients_in(entries, DISABLED) | clients_in(entries)


def unreadable(name: str) -> CommandError:
    """Return the error for a client whose entry is damaged. Other programs may write into the table, too."""
    problem = f"nobody can read what the shared table says about {name}"
    return CommandError(f"{problem}; type `raftstore wireguard remove {name}`")


def printable(text: str) -> str:
    """Return free text, such as a label, as one line that cannot steer a terminal. The rest is escaped as in Python."""
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def new_key() -> str:
    """Return a new private key, as WireGuard writes it."""
    return b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def new_preshared_key() -> str:
    """Return a new preshared key, as `wg genpsk` does."""
    return b64encode(secrets.token_bytes(32)).decode()


def public_key(private_key: str) -> str:
    """Return the public key that belongs to this private key."""
    raw = b64decode(check_key(private_key))
    return b64encode(X25519PrivateKey.from_private_bytes(raw).public_key().public_bytes_raw()).decode()


def read_key(file: str | Path | IO[bytes], kind: KeyKind = "private") -> str:
    """Return the key in this file, which may have comments behind "#". Raises ConfigError if it has something else."""
    source, text = read_named(file, KEY_FILE_BYTES_MAX)
    lines = (line.partition("#")[0].strip() for line in with_plain_spaces(text).split("\n"))
    filled = {number: line for number, line in enumerate(lines, 1) if line}
    try:
        return pasted_key(" ".join(filled.values()), kind)
    except InvalidArgument as error:
        place = f"{source}: line {min(filled)}" if filled else source
        problem = error.problem
        if len(filled) > 1:
            problem = f"line {list(filled)[1]} has more text, and there must be only the key"
        raise ConfigError(
            f"{place}: this is no WireGuard key: {problem}. `{_KEY_PRINTERS[kind]}` prints one."
        ) from None


def pasted_key(text: str, kind: KeyKind) -> str:
    """Return the key without the spaces, quotes and "PublicKey =" that were copied with it.

    Raises InvalidArgument, which does not show the text, if it is no key or is labelled as one of another kind.
    """
    text = " ".join(with_plain_spaces(text).split()).strip(QUOTES)
    if label := _KEY_LABEL.match(text):
        if label[1].lower() != kind:
            raise InvalidArgument("key", f"it is labelled as a {label[1].lower()} key, but a {kind} key is needed")
        text = text[label.end() :]
    key = text.replace(" ", "").strip(QUOTES)
    try:
        return check_key(key)
    except InvalidArgument:
        raise InvalidArgument("key", f'it {why_no_key(key)}, and a key has 44 characters that end in "="') from None


def why_no_key(text: str) -> str:
    """Say what is wrong with a text that `check_key` refuses, without showing it."""
    return "is not valid base64 for 32 bytes" if len(text) == KEY_LENGTH else f"has {len(text)} characters"


def check_key(key: str) -> str:
    """Return the key if it has the form of a WireGuard key. Otherwise raise InvalidArgument."""
    try:
        if b64encode(b64decode(key, validate=True)).decode() == key and len(b64decode(key)) == 32:
            return key
    except ValueError:
        pass
    raise InvalidArgument("key", "a WireGuard key has 44 characters, as `wg genkey` and `wg pubkey` print them")


def check_name(name: str) -> str:
    """Return the name if a client may have it. Otherwise raise InvalidArgument."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument("name", "use 1 to 48 letters, digits, dots, - and _, and begin with a letter or a digit")
    return name


def free_addresses(ranges: Iterable[str], taken: Iterable[str]) -> tuple[str, ...]:
    """Return the first address that is not among `taken`, of IPv4 and of IPv6, if there are ranges of both kinds.

    `taken` may hold networks. They are left out, unless one covers the whole range. So are the first and the last
    address of an IPv4 range, because they may be those of the whole network.
    """
    used = [ip_network(text) for text in taken]
    networks = [ip_network(text) for text in ranges]
    chosen = []
    for version in dict.fromkeys(network.version for network in networks):
        found = (_first_free(network, used) for network in networks if network.version == version)
        free = next(filter(None, found), None)
        if free is None:
            problem = f"all IPv{version} addresses are taken; remove a client, or add a range to [wireguard]"
            raise InvalidArgument("clients", problem)
        chosen.append(free)
    return tuple(chosen)


def _first_free(within: Network, used: Iterable[Network]) -> str | None:
    """Jump over what is used, because one network behind a client may have more addresses than anybody can count."""
    free = int(next(iter(within.hosts())))
    has_broadcast = within.version == 4 and within.num_addresses > 2
    last = int(within.broadcast_address) - has_broadcast
    parts = (part for part in used if part.version == within.version)
    smaller = (part for part in parts if part.num_addresses == 1 or part.prefixlen > within.prefixlen)
    for start, end in sorted((int(part.network_address), int(part.broadcast_address)) for part in smaller):
        if start <= free <= end:
            free = end + 1
    return str(type(within.network_address)(free)) if free <= last else None


def check_addresses(wanted: Iterable[str], ranges: Collection[str], taken: Iterable[str]) -> tuple[str, ...]:
    """Return these addresses in their usual form if a client may have them. Otherwise raise InvalidArgument."""
    used = {ip_address(address) for address in taken}
    networks = [ip_network(text) for text in ranges]
    chosen = []
    for text in wanted:
        address = one_address(text)
        if not any(address in network for network in networks):
            raise InvalidArgument("address", f"{address} is outside of {' and '.join(ranges)}")
        if address in used:
            raise InvalidArgument("address", f"{address} is taken; leave --address out to get a free one")
        used.add(address)
        chosen.append(str(address))
    return tuple(chosen)


def one_address(text: str) -> IPv4Address | IPv6Address:
    """Read an address, which may end in /32 or /128 as in the files of WireGuard."""
    bare = text.strip().replace("%", " ")  # No address here belongs to one device only.
    try:
        if "/" not in bare:
            return ip_address(bare)
        typed = ip_interface(bare)
    except ValueError:
        raise InvalidArgument("address", f"{text!r} is no IP address") from None
    if typed.network.num_addresses > 1:
        raise InvalidArgument("address", f"{typed} is a network; name single addresses, and use --network for the rest")
    return typed.ip


def configuration(
    private_key: str | None,
    addresses: Iterable[str],
    *,
    server_key: str,
    endpoint: str,
    networks: Iterable[str],
    preshared_key: str | None = None,
    dns: Iterable[str] = (),
    mtu: int | None = None,
    listen_port: int | None = None,
) -> str:
    """Return the configuration of a client, for `wg-quick` and the WireGuard apps.

    Without `private_key`, the client has to put its own into the first lines.

    `server_key` is the public key of the gateways, `endpoint` the "host:port" that they share, and `networks` what the
    client reaches through them. A client that the gateways dial needs a `listen_port`.
    """
    interface = {
        "PrivateKey": "YOUR-PRIVATE-KEY" if private_key is None else check_key(private_key),
        "Address": ", ".join(addresses),
        "ListenPort": listen_port,
        "DNS": ", ".join(dns),
        "MTU": mtu,
    }
    peer = {
        "PublicKey": check_key(server_key),
        "PresharedKey": preshared_key,
        "Endpoint": endpoint,
        "AllowedIPs": ", ".join(networks),
        "PersistentKeepalive": KEEPALIVE_S,
    }
    return f"[Interface]\n{_lines(interface)}\n[Peer]\n{_lines(peer)}"


def _lines(section: Mapping[str, object]) -> str:
    return "".join(f"{key} = {value}\n" for key, value in section.items() if value)


def qr_code(text: str) -> str:
    """Return the text as a QR code for a terminal, which the WireGuard app of a phone can read."""
    try:
        import segno
    except ImportError:
        raise CommandError("the package segno is missing; run `pip install segno`") from None
    drawn = io.StringIO()
    try:
        segno.make(text, error="l", micro=False).terminal(drawn, compact=True)
    except segno.DataOverflowError:
        raise CommandError("no QR code has room for so much") from None
    return drawn.getvalue()
