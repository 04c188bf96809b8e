"""A gateway's WireGuard device, with its key and peers. It is backed by the kernel or by `wireguard-go`."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from itertools import batched

from raftstore.config import Address, WireguardTable
from raftstore.config.tables import IPV4_MTU_MIN, IPV6_MTU_MIN
from raftstore.system import error_texts
from raftstore.system.priority import at_normal_priority
from raftstore.system.programs import CommandError, run
from raftstore.system.tasks import shielded
from raftstore.wireguard.clients.keys import public_key
from raftstore.wireguard.kernel.placeholder import PLACEHOLDER_KEYS
from raftstore.wireguard.kernel.state import Link

AT_ONCE = 500  # Clients per command. The arguments stay far below the kernel's limit, and other work gets a turn.
# When to retry an unanswered handshake initiation. With many clients, retries are delayed or skipped.
AGAIN_AFTER_S = (0.25, 0.75, 1.75, 3.75)
OVERHEAD_BYTES = 80  # WireGuard's overhead per packet over IPv6
INTERNET_MTU = 1_500  # The path MTU to a client is no larger, even if the MTU of `outer` is.
HANDSHAKE_EVERY_S = 180  # While it is sending, a client completes a new handshake at least this often.
NO_PRESHARED_KEY = "A" * 43 + "="  # WireGuard treats 32 zero bytes as no key.

_NONE = "(none)"
_KEEPALIVE = "persistent-keepalive"
_ANY_KEEPALIVE_S = 25


@dataclass(frozen=True, slots=True)
class Peer:
    """A client's peer in the device, either actual or desired."""

    key: str
    addresses: frozenset[str]  # single addresses, without a prefix length
    endpoint: str | None = None  # the "host:port" that the client last sent from
    last_handshake: int = 0  # Unix time in seconds, or 0 if there has been none since the peer was added
    networks: frozenset[str] = frozenset()  # networks behind it, each with its prefix length
    preshared_key: str | None = field(default=None, repr=False)
    keepalive: int = 0  # seconds, or 0 for none
    received_bytes: int = field(default=0, compare=False)
    sent_bytes: int = field(default=0, compare=False)
    allow: tuple[str, ...] = ()  # the client's access list, which the device does not know (`restrictions.py`)

    @property
    def allowed_ips(self) -> frozenset[str]:
        """Its addresses and networks, in WireGuard's notation."""
        return self.networks.union(map(host_network, self.addresses))

    @property
    def is_connected(self) -> bool:
        """Whether its last handshake is recent enough for a session."""
        return time.time() - self.last_handshake < HANDSHAKE_EVERY_S

    def is_set_like(self, other: Peer) -> bool:
        """Return whether the two peers agree on everything in the device that a client's entry determines."""
        is_same_client = self.key == other.key and self.preshared_key == other.preshared_key
        if not is_same_client or self.keepalive != other.keepalive:
            return False
        is_written_alike = self.addresses == other.addresses and self.networks == other.networks  # the fast path
        return is_written_alike or self.allowed_ips == other.allowed_ips


def host_network(address: str) -> str:
    """Return the host network (/32 or /128) for this address."""
    return f"{address}/128" if ":" in address else f"{address}/32"


def usable_endpoint(remote: str) -> str | None:
    """Return the endpoint to send a handshake initiation to, or None if `remote` is not an IP address and port.

    Anything else would fail the command for all peers, or stall it for half a minute, and anyone who may change a
    session can store such a value. A gateway may also lack the interface named in a link-local IPv6 address.
    """
    with contextlib.suppress(ValueError):
        place = Address.parse(remote)
        return None if place.ip is None or "%" in place.host else str(place)
    return None


def tunnel_mtu(settings: WireguardTable, outer_mtu: int) -> int:
    """Return the MTU for the device. Below the IPv6 minimum, the kernel would not route IPv6 through it."""
    has_ipv6 = any(":" in text for text in (*settings.clients, *settings.tunnel_addresses))
    least = IPV6_MTU_MIN if has_ipv6 else IPV4_MTU_MIN
    return settings.mtu or max(least, min(outer_mtu, INTERNET_MTU) - OVERHEAD_BYTES)


class Device:
    """The device with this name, which is created if missing. An existing one keeps its peers and their sessions.

    The caller must have checked that no other program owns it (`check_device` in inspection.py).

    Kernel WireGuard is used if available, and `wireguard-go` otherwise. A systemd service that uses `wireguard-go`
    needs `KillMode=process`, or its clients are disconnected on every restart.
    """

    def __init__(self, name: str, *, key: str, port: int) -> None:
        self.name = name
        self._key = key
        self._port = port
        self.public_key = public_key(key)
        self.probe_key: str | None = None  # of the peer that other gateways use to probe this one
        self.probe_peer: Peer | None = None  # as of the last dump
        self._read: dict[str, Peer] = {}  # keyed by their lines in the last dump, most of which do not change
        self._keepalives: dict[str, int] = {}  # of all peers, as far as this process knows
        self.revision = 0  # incremented before this process changes what `peers` returns, except by `initiate`
        if name not in (known for _, known in socket.if_nameindex()):
            try:
                run("ip", "link", "add", name, "type", "wireguard")
            except CommandError as problem:
                if not error_texts.says(problem, error_texts.UNKNOWN_DEVICE_TYPE):
                    raise
                # Run it at normal priority, so that a packet flood cannot starve the node of CPU. It keeps the node's
                # OOM score, because all clients depend on it.
                run("wireguard-go", name, within=at_normal_priority())
        self._number = socket.if_nametoindex(name)

    @property
    def keys(self) -> Collection[str]:
        """The keys of all peers in the last dump or added since, including those that `peers` hides."""
        return self._keepalives.keys()

    def exists(self) -> bool:
        """Return whether this exact device still exists. Another one may have taken its name."""
        return self._number in (number for number, _ in socket.if_nameindex())

    def has_key(self) -> bool:
        """Return whether the device has our key."""
        return run("wg", "show", self.name, "public-key").strip() == self.public_key

    def restore_link(self, link: Link, *, alias: str, mtu: int, group: int) -> list[str]:
        """Set this alias, MTU and group on the device, whose current state is `link`. Returns what was changed."""
        changes = {}
        if link.alias != alias:
            changes["alias"] = alias
        if link.mtu != mtu:
            changes["mtu"] = str(mtu)
        if link.group != group:
            changes["group"] = str(group)
        for what, value in changes.items():
            run("ip", "link", "set", "dev", self.name, what, value)
        return [f"the {what} {value} of {self.name}" for what, value in changes.items()]

    def restore_service(self, link: Link) -> list[str]:
        """Set the device's key and port, and bring it up. Returns what was changed; any change ends sessions."""
        changed = []
        try:
            if not self.has_key():
                run("wg", "set", self.name, "private-key", "/dev/stdin", text=self._key)
                changed.append(f"the key of {self.name}")
            if int(run("wg", "show", self.name, "listen-port")) != self._port:
                run("wg", "set", self.name, "listen-port", str(self._port))
                changed.append(f"the port of {self.name}")
            if not link.is_up:
                run("ip", "link", "set", "dev", self.name, "up")
                changed.append(f"{self.name}, which was down")
        except CommandError as problem:
            if not error_texts.says(problem, error_texts.PORT_IN_USE):
                raise
            advice = "stop the program that uses it, or set wireguard.port to a free port on all gateways"
            raise CommandError(f"UDP port {self._port} is in use; {advice}") from None
        return changed

    def peers(self) -> dict[str, Peer]:
        """Dump the device's peers, and return them by key. The placeholder and the probe peer are omitted."""
        lines = run("wg", "show", self.name, "dump").splitlines()[1:]  # The first line describes the device itself.
        known = self._read
        self._read = {line: known.get(line) or _read_peer(line) for line in lines}
        peers = {peer.key: peer for peer in self._read.values() if peer.key not in PLACEHOLDER_KEYS}
        self._keepalives = {key: peer.keepalive for key, peer in peers.items()}
        self.probe_peer = None if self.probe_key is None else peers.pop(self.probe_key, None)
        return peers

    def set(self, peers: Collection[Peer]) -> list[Peer]:
        """Admit these clients, and return those that need `initiate`. Other peers are left alone.

        Without an endpoint, a client's session continues. With one, the peer is recreated and the session ends, because
        WireGuard does not initiate a second handshake within five seconds unless the peer is new. Such a peer gets its
        keepalive only from `initiate`, or it would start a handshake immediately.
        """
        self.remove(peer.key for peer in peers if peer.endpoint and peer.key in self.keys)
        self.update(map(silenced, peers))
        return [peer for peer in peers if peer.endpoint]

    def update(self, peers: Iterable[Peer]) -> None:
        """Configure these peers, keeping their sessions and counters.

        The configuration goes through a pipe, because any user can read a command line.
        """
        if peers := list(peers):
            self.revision += 1
            self._keepalives.update((peer.key, peer.keepalive) for peer in peers)
            run("wg", "addconf", self.name, "/dev/stdin", text="".join(map(_section, peers)))

    def initiate(self, peers: Iterable[Peer]) -> None:
        """Set the endpoints and keepalives of these peers, and send each a packet. Unknown peers are skipped.

        Enabling a persistent keepalive makes WireGuard send one, and initiate a handshake if there is no session. The
        client's own interval is restored immediately, or the gateway would keep sending initiations to clients that
        have left.
        """
        words: list[str] = []
        for peer in (peer for peer in peers if peer.key in self.keys):
            if peer.endpoint or self._keepalives[peer.key]:
                words += ("peer", peer.key, _KEEPALIVE, "0", *(("endpoint", peer.endpoint) if peer.endpoint else ()))
            for seconds in (_ANY_KEEPALIVE_S, peer.keepalive):
                words += ("peer", peer.key, _KEEPALIVE, str(seconds))
            self._keepalives[peer.key] = peer.keepalive
        if words:
            run("wg", "set", self.name, *words)

    def send_keepalives(self, keys: Iterable[str]) -> None:
        """Send each of these peers a keepalive, without changing its configuration."""
        self.initiate([Peer(key, frozenset(), keepalive=self._keepalives[key]) for key in keys if key in self.keys])

    def remove(self, keys: Iterable[str]) -> None:
        """Stop serving these clients. Once this returns, the device drops their packets. Unknown keys are ignored."""
        for some in batched(list(keys), AT_ONCE, strict=False):  # a copy, because `keys` may be a view of our own
            self.revision += 1
            run("wg", "set", self.name, *(word for key in some for word in ("peer", key, "remove")))
            for key in some:
                self._keepalives.pop(key, None)


def silenced(peer: Peer) -> Peer:
    """Return the peer as it is configured until its handshake initiation is sent."""
    return replace(peer, keepalive=0) if peer.endpoint and peer.keepalive else peer


def _read_peer(line: str) -> Peer:
    """Parse a line of `wg show DEVICE dump`. It contains the preshared key, so no message may quote it."""
    key, preshared_key, endpoint, ranges, handshake, received, sent, keepalive, *_ = line.split("\t")
    allowed = {text.removesuffix("/128" if ":" in text else "/32") for text in ranges.split(",")} - {_NONE}
    networks = frozenset(text for text in allowed if "/" in text)
    return Peer(
        key,
        addresses=frozenset(allowed - networks),
        endpoint=None if endpoint == _NONE else endpoint,
        last_handshake=int(handshake),
        networks=networks,
        preshared_key=None if preshared_key in (_NONE, NO_PRESHARED_KEY) else preshared_key,
        keepalive=0 if keepalive == "off" else int(keepalive),
        received_bytes=int(received),
        sent_bytes=int(sent),
    )


def _section(peer: Peer) -> str:
    """Return the peer's [Peer] section. Its allowed IPs replace the previous ones, even if it has none."""
    lines = [
        "[Peer]",
        f"PublicKey = {peer.key}",
        f"PresharedKey = {peer.preshared_key or NO_PRESHARED_KEY}",
        *(f"AllowedIPs = {network}" for network in peer.allowed_ips),
        *([f"Endpoint = {peer.endpoint}"] if peer.endpoint else []),
        f"PersistentKeepalive = {peer.keepalive}",
    ]
    return "".join(f"{line}\n" for line in lines)


class Batches[T]:
    """Collects items while earlier ones are being processed, so that many clients need only a few commands."""

    def __init__(self, work: Callable[[list[T]], Awaitable[None]]) -> None:
        self._work = work
        self._items: list[T] = []  # the next batch
        self._lock = asyncio.Lock()
        self._next: asyncio.Task[None]
        self._unfinished = 0  # batches

    @property
    def is_busy(self) -> bool:
        """Whether any item is still being processed."""
        return self._unfinished > 0

    async def add(self, item: T) -> None:
        """Return once this item has been processed."""
        if not self._items or len(self._items) == AT_ONCE:
            self._items = []
            self._unfinished += 1
            self._next = asyncio.get_running_loop().create_task(self._run(self._items))
        self._items.append(item)
        await shielded(self._next)

    async def _run(self, items: list[T]) -> None:
        async with self._lock:
            if items is self._items:
                self._items = []  # Later items go into a new batch.
            try:
                await self._work(items)
            finally:
                self._unfinished -= 1
