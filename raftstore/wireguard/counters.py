"""Reads from the byte counters of a WireGuard device what its clients have sent.

WireGuard counts only what a client has authenticated. That includes handshake initiations, which a client repeats just
when it is not served. So they do not count as being heard.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftstore.wireguard.kernel.device import Peer

INITIATION_BYTES = 148
INITIATIONS_PER_LOOK_MAX = 3  # Four are as long as a packet with data can be, whose length is a multiple of 16.


class CounterWatch:
    """Compares each look at the peers with the one before."""

    def __init__(self) -> None:
        self._received: dict[str, int] = {}  # by session

    def look(self, peers: Mapping[str, Peer]) -> bool:
        """Return whether any of these clients has sent more than handshake initiations since the last look."""
        former = self._received
        self._received = {key: peer.received_bytes for key, peer in peers.items()}
        grown = (_growth(former.get(key, 0), received) for key, received in self._received.items())
        return any(count and not _is_initiations(count) for count in grown)


def _growth(former: int, now: int) -> int:
    """The counter of a peer that is set anew begins at 0."""
    return now - former if now >= former else now


def _is_initiations(count: int) -> bool:
    return count % INITIATION_BYTES == 0 and count <= INITIATIONS_PER_LOOK_MAX * INITIATION_BYTES
