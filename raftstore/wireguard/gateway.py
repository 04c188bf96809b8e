"""A gateway for stock WireGuard clients. `raftstore run` uses it when cluster.conf has a table [wireguard].

The commands `wg` and `ip` make all changes, because they are the same for the kernel's WireGuard and for
`wireguard-go`. They run in one thread, in the order in which they were asked for. So the event loop goes on, and no
client that was removed comes back by an earlier call.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Generic, TypeVar

from raftstore.commands import CommandError, run
from raftstore.config import Address, WireguardTable
from raftstore.gate import Gate
from raftstore.gatekeeper import NOWHERE
from raftstore.gateway import Gateway
from raftstore.node.node import Node
from raftstore.types import Session
from raftstore.wireguard.clients import CLIENTS, ClientEntry, check_addresses, check_key, public_key, read_key
from raftstore.wireguard.device import AT_ONCE, ClientAddresses, Device, Peer, SharedAddress, has_link

AGAIN_AFTER_S = (0.25, 0.75, 1.75, 3.75)  # when a new client is called and announced again
RESTORE_EVERY_S = 5
HANDSHAKE_EVERY_S = 180  # A client makes a new handshake at least so often while it sends.
PING_EVERY_S = 1.0
PINGS_LOST = 3  # So many lost pings in a row, one a second, mean that the inner network cannot be reached.
PINGS = "pings"  # what they are called in the log

T = TypeVar("T")


class WireguardGateway(Gateway):
    """Serves the clients that `raftstore wireguard add` has put into the shared table."""

    prefix = CLIENTS

    def __init__(self, node: Node, settings: WireguardTable, *, gate: Callable[[str], Gate] | None = Gate.open) -> None:
        super().__init__(node, gate=gate)
        self._settings = settings
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="wireguard")
        self._device: Device
        self._server_key: str  # the public key of the device
        self._addresses: ClientAddresses
        self._shared: SharedAddress
        self._sockets: list[socket.socket] = []
        self._restore_at_s = 0.0  # when to look next whether the kernel has forgotten addresses or routes
        self._device_number = 0  # A device that was made anew has another one. 0 means that nobody may be let in.
        # Which peers belong to a session, with their addresses. There are two while a client changes its key.
        self._peers: dict[str, dict[str, frozenset[str]]] = {}
        self._setting, self._removing = Batches(self._set), Batches(self._remove)

    def _do(self, function: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)

    async def start(self) -> None:
        """Begin to serve clients, and to look whether the inner network can be reached."""
        await super().start()
        if self._settings.health_address:
            self._repeat(PINGS, self._ping, PING_EVERY_S)

    async def prepare(self) -> None:
        """Make the device, gate it, and remove what an earlier process has left half done."""
        await self.close()
        await self._do(self._open)
        asyncio.get_running_loop().add_reader(self._shared.socket, self._shared.answer)

    def _open(self) -> None:
        settings = self._settings
        if settings.health_address:
            run("ping", "-V")  # If the command is missing, say so before anybody is served.
        key = read_key(settings.key)
        self._device = Device(settings.device, key=key, port=settings.port)
        self._server_key = public_key(key)
        if self.gate is not None:  # before the device gets its first peer
            self.gate.attach_tunnel(settings.device)
            self.gate.attach_port(settings.outer, settings.port)
            for clients in settings.clients:
                self.gate.attach_addresses(settings.inner, clients)
        self._addresses = ClientAddresses(settings.inner, settings.device)
        self._sockets.append(self._addresses.socket)
        peers, claimed = self._device.peers(), self._addresses.claimed()
        whole = {peer.key: peer.addresses for peer in peers.values() if claimed >= peer.addresses}
        self._device.remove(peers.keys() - whole.keys())
        self._addresses.release(claimed.difference(*whole.values()))
        self._shared = SharedAddress(settings.outer, settings.address, settings.port)
        self._sockets.append(self._shared.socket)
        self._device_number = socket.if_nametoindex(settings.device)

    async def close(self) -> None:
        """Let nobody in any more. The device and the addresses stay as they are."""
        for made in self._sockets:
            asyncio.get_running_loop().remove_reader(made)
        await self._do(self._close)

    def _close(self) -> None:
        self._device_number = 0
        while self._sockets:
            self._sockets.pop().close()

    async def carry(self, session: Session, entry: bytes) -> None:
        """Set the peer, which calls the client, and then announce its addresses."""
        client = ClientEntry.read(entry)
        if client.server_key != self._server_key:  # WireGuard would ignore the client without a word.
            advice = "copy it from where the client was added and restart this gateway, or add the client again"
            raise CommandError(f"{self._settings.key} is not the key that this client expects; {advice}")
        check_key(client.key)  # Otherwise one damaged entry would spoil the command for all.
        addresses = frozenset(check_addresses(client.addresses, ("0.0.0.0/0", "::/0"), ()))
        self._peers.setdefault(session.session_id, {})[client.key] = addresses
        await self._setting.add(Peer(client.key, addresses, _endpoint((session.binding or NOWHERE).remote)))

    async def _set(self, peers: list[Peer]) -> None:
        await self._do(self._let_in, peers)
        for after_s in AGAIN_AFTER_S:
            asyncio.get_running_loop().call_later(after_s, self._thread.submit, self._insist, peers)

    def _let_in(self, peers: list[Peer]) -> None:
        names = {name: number for number, name in socket.if_nameindex()}
        if not self._device_number or names.get(self._settings.device) != self._device_number:
            raise CommandError(f"{self._settings.device} was made anew and is not ready yet")  # It has no gate.
        self._device.set(peers)
        self._addresses.claim([address for peer in peers for address in peer.addresses])

    def _insist(self, peers: list[Peer]) -> None:
        """Call those that have not answered, and announce them again, because each packet can get lost.

        Those that were removed or set anew meanwhile stay as they are, and so do those that have answered. All others
        stay in the list for the next call. Each call breaks off the handshake before it. So the pauses between them
        grow, or a client whose round trip is longer than the pause could never answer.
        """
        if peers and self._device_number:
            there = self._device.peers()
            self._addresses.announce(a for p in peers if p.key in there for a in p.addresses & there[p.key].addresses)
            peers[:] = (peer for peer in peers if peer.endpoint and there.get(peer.key) == peer)
            self._device.set(peers)

    async def release(self, session_id: str) -> None:
        """Remove the client's peers and addresses."""
        await self._removing.add(session_id)

    async def _remove(self, session_ids: list[str]) -> None:
        peers = {key: found for session_id in session_ids for key, found in self._peers.get(session_id, {}).items()}
        await self._do(self._let_out, peers)
        for session_id in session_ids:
            self._peers.pop(session_id, None)

    def _let_out(self, peers: Mapping[str, frozenset[str]]) -> None:
        self._addresses.release(address for addresses in peers.values() for address in addresses)
        self._device.remove(peers)

    async def endpoints(self) -> Mapping[str, str | None]:
        """Ask the device. A peer that fits no client is called "peer KEY"."""
        inside, clients = self._inside, self.clients
        served = [s for s in self._peers if s in clients and s in inside and inside[s].entry == clients[s]]
        found, peers = {}, await self._do(self._look, dict(item for s in served for item in self._peers[s].items()))
        known = {key: session_id for session_id, keys in self._peers.items() for key in keys}
        for name, entry in self.clients.items() if peers.keys() - known.keys() else ():
            with contextlib.suppress(ValueError, KeyError, TypeError):  # A damaged entry concerns only its own client.
                client = ClientEntry.read(entry)
                if client.key in peers and peers[client.key].addresses == set(client.addresses):
                    known.setdefault(client.key, name)
        for key, peer in peers.items():
            session_id = known.get(key, f"peer {key}")
            self._peers.setdefault(session_id, {}).setdefault(key, peer.addresses)
            found[session_id] = peer.endpoint if time.time() - peer.last_handshake < HANDSHAKE_EVERY_S else None
            if session_id in self._inside:
                self._inside[session_id].notes["last_handshake"] = peer.last_handshake
        return found

    def _look(self, served: Mapping[str, frozenset[str]]) -> dict[str, Peer]:
        """Ask for the peers, and restore the addresses that the kernel has forgotten of those in `served`."""
        peers = self._device.peers()
        if time.monotonic() >= self._restore_at_s:  # It takes four commands, and clients who arrive have to wait.
            self._restore_at_s = time.monotonic() + RESTORE_EVERY_S
            self._addresses.restore({address for key in peers.keys() & served.keys() for address in served[key]})
            self._shared.follow_routes()
        return peers

    def problem(self) -> str | None:
        """Look at the links, and whether the last pings were answered."""
        for device in (self._settings.outer, self._settings.inner):
            if not has_link(device):
                return f"{device} has no link"
        if PINGS in self._complaints:
            return f"{self._settings.health_address} does not answer"
        return None

    async def _ping(self) -> None:
        """Return at the first answer."""
        wait = ("-c", "1", "-w", str(PINGS_LOST))
        await asyncio.to_thread(run, "ping", "-q", *wait, self._settings.health_address)


def _endpoint(remote: str) -> str | None:
    """Return where to call a client, or None if that is unknown.

    Anything else would spoil the command for all, or hold it up for half a minute. Whoever may change a session can
    write it there. A gateway may also lack the device that is named in a local IPv6 address.
    """
    with contextlib.suppress(ValueError):
        place = Address.parse(remote)
        return None if place.ip is None or "%" in place.host else str(place)
    return None


class Batches(Generic[T]):
    """Gathers items while the work on earlier ones is under way. So many clients need few commands."""

    def __init__(self, work: Callable[[list[T]], Awaitable[None]]) -> None:
        self._work = work
        self._items: list[T] = []  # those of the next batch
        self._lock = asyncio.Lock()
        self._next: asyncio.Task[None]

    async def add(self, item: T) -> None:
        """Return when the work on this item is done."""
        if not self._items or len(self._items) == AT_ONCE:
            self._items = []
            self._next = asyncio.get_running_loop().create_task(self._run(self._items))
        self._items.append(item)
        await asyncio.shield(self._next)

    async def _run(self, items: list[T]) -> None:
        async with self._lock:
            if items is self._items:
                self._items = []  # What comes from now on belongs to another batch.
            await self._work(items)
