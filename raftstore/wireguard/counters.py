"""Infers from a WireGuard device's byte counters whether its clients are getting through.

WireGuard counts only authenticated packets. A data packet is a multiple of 16 bytes, unless it fills the tunnel's MTU,
and a handshake initiation is 148 bytes. The remainder of a counter's growth therefore reveals an initiation, even among
data, as long as that growth is too small for a full-size packet. This holds for kernel WireGuard and `wireguard-go`.

A client that gets no reply sends an initiation every 5 s, and keeps sending data for as long as its keys are valid. If
it completes no handshake in that time, the gateway's packets are not reaching it. It is *stuck*, and does not count as
heard.

Detecting this takes one poll per second. A gateway with many clients reads the counters less often, until all its
senders have shown a remainder without a handshake.

Two kinds of client delay the detection by up to three minutes, until their keys expire. One that sends only keepalives
expects no reply. One that sends more than a full-size packet between two polls hides the remainder.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from raftstore.config.tables import IPV6_MTU_MIN
from raftstore.gateway.evidence import HEARD_NS, STUCK_CLIENTS
from raftstore.wireguard.kernel.device import Peer

INITIATION_BYTES = 148
PADDING_BYTES = 16
SUSPECT_NS = 15 * 10**9  # how long to poll every second after a remainder without a handshake
STUCK_INITIATIONS = 3  # Packet loss rarely breaks two handshakes in a row.
INITIATIONS_APART_NS = 3 * 10**9  # Anything that looks like initiations but is more frequent is unpadded data.
DATA_OVERHEAD_BYTES = 32


class Senders(NamedTuple):
    """The result of one poll."""

    is_heard: bool  # whether a client that is not stuck has sent more than an initiation since the last poll
    stuck: Collection[str]  # the clients that sent recently, if all of them are stuck


@dataclass(slots=True)
class _Sender:
    """A client that has sent something within `HEARD_NS`."""

    sent_ns: int = 0
    initiations: int = 0  # in a row, without a handshake
    initiated_ns: int = 0
    suspect_until_ns: int = 0

    @property
    def is_stuck(self) -> bool:
        return self.initiations >= STUCK_INITIATIONS

    def note(self, count: int, now_ns: int, *, has_handshake: bool, may_be_full: bool) -> None:
        """Record `count` received bytes. If they may include a full-size packet, their remainder proves nothing."""
        self.sent_ns = now_ns
        rest = count % PADDING_BYTES
        if rest or has_handshake:
            self.suspect_until_ns = 0 if has_handshake else now_ns + SUSPECT_NS
        is_spaced = not self.initiations or now_ns >= self.initiated_ns + INITIATIONS_APART_NS
        has_initiation = count >= INITIATION_BYTES and not may_be_full and rest == INITIATION_BYTES % PADDING_BYTES
        if has_initiation and is_spaced and not has_handshake:
            self.initiations += 1
            self.initiated_ns = now_ns
        elif rest or has_handshake or now_ns > self.initiated_ns + HEARD_NS:
            self.initiations = 0


class CounterWatch:
    """Compares each poll of the peers with the previous one. `mtu` is that of the clients' files, or 0."""

    def __init__(self, mtu: int = 0) -> None:
        self._full_bytes = min(mtu or IPV6_MTU_MIN, IPV6_MTU_MIN) + DATA_OVERHEAD_BYTES  # Phones choose the least.
        self._peers: Mapping[str, Peer] = {}
        self._senders: dict[str, _Sender] = {}
        self.needs_each_second = False  # whether all senders may be stuck

    def initiations(self, session_id: str) -> int:
        """Return how many initiations a client has sent in a row without completing a handshake."""
        sender = self._senders.get(session_id)
        return 0 if sender is None else sender.initiations

    def poll(self, peers: Mapping[str, Peer], now_ns: int) -> Senders:
        """Return what these peers have done since the last poll. `peers` is keyed by session id."""
        previous, self._peers = self._peers, peers
        senders = {s: one for s, one in self._senders.items() if s in peers and now_ns < one.sent_ns + HEARD_NS}
        self._senders = senders
        is_heard = False
        for session_id, peer in peers.items():
            before = previous.get(session_id)
            if count := _growth(before, peer):
                has_handshake = peer.last_handshake not in (0, before and before.last_handshake)
                sender = senders.setdefault(session_id, _Sender())
                sender.note(count, now_ns, has_handshake=has_handshake, may_be_full=count >= self._full_bytes)
                is_heard |= peer.last_handshake > 0 and count != INITIATION_BYTES and not sender.is_stuck
        are_suspect = all(now_ns < sender.suspect_until_ns for sender in senders.values())
        self.needs_each_second = len(senders) >= STUCK_CLIENTS and are_suspect
        return Senders(is_heard, list(senders) if all(sender.is_stuck for sender in senders.values()) else [])


def _growth(before: Peer | None, peer: Peer) -> int:
    """Return how many bytes a peer has received since the previous reading.

    A peer left by a previous process may have old bytes in its counter. A recreated peer counts from 0.
    """
    if before is None:
        return peer.received_bytes if peer.is_connected else 0
    was_reset = peer.received_bytes < before.received_bytes
    return peer.received_bytes - (0 if was_reset else before.received_bytes)
