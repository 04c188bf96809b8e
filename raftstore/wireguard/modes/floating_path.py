"""The data path for `floating` mode, which can hold another gateway's clients as *warm peers*.

A warm peer has everything that a served client has: keys, allowed IPs, endpoint, proxy entries and routes. The
differences are:

- It has no keepalive and gets no handshake initiation, so WireGuard has no reason to send to it.
- Its routes are inactive (`warm_routes.py`). Networks behind it are routed only at the switchover.
- `peers` hides it, so that it is not mistaken for a client that is served here.

Nothing here blocks its packets. The gate does, and `raftstore/gateway/standby.py` has the safety argument.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from raftstore.config import WireguardTable
from raftstore.gate import Gate
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel.data_path import KernelPath, OuterAddress, addresses_of, networks_of
from raftstore.wireguard.kernel.device import AT_ONCE, Device, Peer
from raftstore.wireguard.kernel.probe_passage import ProbePassage


class WarmDevice(Device):
    """Looks like a `Device` without the peers in `warm`. It calls `note_damage` for any that are missing or differ."""

    def __init__(
        self, name: str, warm: Mapping[str, Peer], note_damage: Callable[[str], None], *, key: str, port: int
    ) -> None:
        super().__init__(name, key=key, port=port)
        self._warm = warm
        self._note_damage = note_damage

    def peers(self) -> dict[str, Peer]:
        """Return the peers that are not warm."""
        peers = super().peers()
        for key, wanted in self._warm.items():
            found = peers.pop(key, None)
            if found is None or found.last_handshake or not wanted.is_set_like(found):
                self._note_damage(key)
        return peers


class FloatingPath(KernelPath):
    """A data path with warm peers. As in `KernelPath`, all methods block unless documented otherwise."""

    def __init__(self, settings: WireguardTable, node_id: str, make_virtual_ip: Callable[[], OuterAddress]) -> None:
        super().__init__(settings, node_id, make_virtual_ip)
        self._warm: dict[str, Peer] = {}  # by key, from before each is added until it is removed or served
        self._damaged: set[str] = set()
        self._unreported: deque[str] = deque()  # the ones that `damaged` has not returned yet

    def _make_device(self, key: str) -> WarmDevice:
        return WarmDevice(self._settings.device, self._warm, self._note_damage, key=key, port=self._settings.port)

    def open(self, gate: Gate | None) -> None:
        """Set everything up, with a gate that has a passage for probes."""
        if gate is not None and self.probe_peer.passage is None:
            self.probe_peer.passage = ProbePassage()
        super().open(gate)

    def is_intact(self, gate: Gate | None) -> bool:
        """Also remove the warm peers if the gate is not intact, because it may take a long time to be fixed."""
        if super().is_intact(gate):
            return True
        if self._warm:
            self._unreported.extend(self._warm)
            with contextlib.suppress(CommandError):  # The standby removes them too, and reports any failure.
                self.cool_peers(list(self._warm))
        return False

    # --- standing by --------------------------------------------------------------------------------------------------
    def warm_peers(self, peers: list[Peer]) -> None:
        """Configure these peers as warm peers. Those that are already warm only get their endpoints updated."""
        self.check_devices()
        addresses = addresses_of(peer for peer in peers if peer.key not in self._warm)
        self._make_room(peers)
        silent = [replace(peer, keepalive=0) for peer in peers]
        self._warm.update((peer.key, peer) for peer in silent)
        self.addresses.prepare(addresses)  # first, because a later process recognizes warm peers by their routes
        revision = self.device.revision
        self.device.update(silent)
        self.device.revision = revision  # The result of `peers` is unchanged, so roaming causes no dump.

    def cool_peers(self, keys: Collection[str]) -> None:
        """Remove the warm peers with these keys. Unknown keys are ignored."""
        if peers := [self._warm[key] for key in keys if key in self._warm]:
            self.remove_peers(peers)
        for peer in peers:
            del self._warm[peer.key]
            self._damaged.discard(peer.key)

    def restore_clients(self, served: Mapping[str, Peer]) -> tuple[list[str], list[str]]:
        """Also find the warm peers that have lost a route or a proxy entry."""
        restored = super().restore_clients(served)
        if self._warm and (lost := self.addresses.unprepared()):
            for peer in self._warm.values():
                if not lost.isdisjoint(peer.addresses):
                    self._note_damage(peer.key)
        return restored

    def _note_damage(self, key: str) -> None:
        if key not in self._damaged:
            self._damaged.add(key)
            self._unreported.append(key)

    def damaged(self) -> list[str]:
        """Return the keys of the warm peers that must be recreated, each once. Another thread may call this."""
        return [self._unreported.popleft() for _ in range(len(self._unreported))]

    # --- the switchover -----------------------------------------------------------------------------------------------
    def switch(self, staying: Collection[Peer]) -> None:
        """Stop hiding the warm peers, and activate the routes of those that stay."""
        self._warm.clear()
        self._damaged.clear()
        self.device.revision += 1
        if staying:
            self.check_devices()
            self.absent.before_arrival()
            addresses = addresses_of(staying)
            if len(addresses) > AT_ONCE:
                self.addresses.warm.activate()
                addresses -= self.addresses.warm.addresses
            self.addresses.settle(addresses)
            self._claim_networks(networks_of(staying))

    def initiate_warmed(self, peers: Collection[Peer]) -> None:
        """Initiate handshakes with these peers, which stayed. Those without an endpoint only get their keepalive."""
        self.check_devices()
        there = [peer for peer in peers if peer.key in self.device.keys]
        self.handshakes.ask(there, announces=True)
        self.device.update(peer for peer in there if peer.keepalive and not peer.endpoint)

    def settle(self, peers: list[Peer]) -> bool:
        """Move the routes of these peers to the main table, and resend their gratuitous ARP in case it was lost.

        Returns False, and does nothing, while handshakes are queued.
        """
        if self.handshakes.waiting:
            return False
        if not self._warm:  # Otherwise they have left, and are warm again.
            self.check_devices()
            self.addresses.settle(addresses_of(peers) & self.addresses.warm.addresses)
            self.announce(peers)
        return True
