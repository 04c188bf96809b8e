"""Infers from a WireGuard device's byte counters which clients are sending requests, and whether any gets a reply.

Keepalives and handshake messages have fixed sizes and a limited rate. Any growth that they cannot explain is data.

A client is **answered** if the gateway sends it data and the client can receive it: it was heard from recently, which
its keepalives ensure, and is not waiting for a handshake. A client is **asking** if it

- keeps sending data without being answered, unless it has an access list, which may be the reason,
- keeps retrying its handshake initiation without completing a handshake (`counters.py`), or
- was answered recently, and now does not respond to the gateway's handshake initiations.

The last kind is also reported as **silent**, because a client that has left looks the same as one that is cut off.

The counters do not show what the data is, so an ICMP error or a reply from a resolver on the gateway also counts as an
answer.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import product

from raftstore.gateway.traffic import ASKING_NS, Traffic
from raftstore.wireguard.counters import INITIATION_BYTES, PADDING_BYTES, STUCK_INITIATIONS
from raftstore.wireguard.kernel.device import Peer

SECOND_NS = 10**9
KEEPALIVE_BYTES = 32
RESPONSE_BYTES = 92
KEEPALIVE_TIMEOUT_S = 10  # A peer that received data and has nothing to send sends a keepalive after this long.
REKEY_TIMEOUT_S = 5  # If no keepalive arrives either, the sender initiates a handshake this much later.
HANDSHAKE_MESSAGES_MAX = 4  # of each kind between two readings
HANDSHAKE_KEEPALIVES = 3  # extra keepalives that can accompany a handshake
HEARD_NS = (KEEPALIVE_TIMEOUT_S + 2) * SECOND_NS
UNANSWERED_NS = 7 * SECOND_NS  # A client counts as asking this long after its first retry.
PAUSE_MAX_NS = 35 * SECOND_NS  # A longer pause resets the count. TCP retransmits a SYN at least this often.


@dataclass(slots=True)
class _Client:
    """A client whose counters grew recently. Each timestamp is the time of a reading, or 0."""

    heard_ns: int = 0
    answered_ns: int = 0
    asked_ns: int = 0  # when it last sent data, unless it has been answered since
    repeated_ns: int = 0  # when it sent unanswered data for the second time
    initiated_ns: int = 0  # when the gateway first sent an initiation because the client had gone silent
    is_stuck: bool = False

    def note_question(self, now_ns: int) -> None:
        is_repetition = self.asked_ns > 0 and now_ns <= self.asked_ns + PAUSE_MAX_NS
        self.repeated_ns = (self.repeated_ns or now_ns) if is_repetition else 0
        self.asked_ns = now_ns

    def note_answer(self, now_ns: int) -> None:
        self.answered_ns = now_ns
        self.asked_ns = self.repeated_ns = 0

    def is_sending_in_vain(self, now_ns: int) -> bool:
        if self.is_stuck and now_ns <= self.heard_ns + HEARD_NS:
            return True
        return self.repeated_ns > 0 and self.repeated_ns + UNANSWERED_NS <= now_ns <= self.asked_ns + PAUSE_MAX_NS

    def ignores_handshakes(self, now_ns: int) -> bool:
        was_served = self.answered_ns > 0 and now_ns <= self.answered_ns + ASKING_NS
        return was_served and self.initiated_ns > 0 and now_ns >= self.initiated_ns + REKEY_TIMEOUT_S * SECOND_NS


class AnswerWatch:
    """Compares each reading of the counters with the previous one.

    `initiations` returns how many handshake initiations a client has sent in a row without completing a handshake.
    `is_restricted` tells by one of its allowed IPs whether it has an access list.
    """

    def __init__(
        self, initiations: Callable[[str], int], is_restricted: Callable[[str], bool] = lambda _: False
    ) -> None:
        self._is_restricted = is_restricted
        self._initiations = initiations
        self._peers: Mapping[str, Peer] | None = None
        self._clients: dict[str, _Client] = {}
        self.traffic = Traffic()  # Any thread may read it.

    def read(self, peers: Mapping[str, Peer], now_ns: int) -> None:
        """Update `traffic` from freshly read counters. `peers` is keyed by session id."""
        # On the first reading, the counters may include bytes from long before this process started.
        previous = peers if self._peers is None else self._peers
        self._peers = peers
        answered_ns = self.traffic.answered_ns
        for session_id, peer in peers.items():
            before = previous.get(session_id)
            if peer is not before and self._note_growth(session_id, before, peer, now_ns):
                answered_ns = now_ns
        self._clients = {
            session_id: client
            for session_id, client in self._clients.items()
            if session_id in peers and now_ns <= max(client.heard_ns, client.answered_ns) + ASKING_NS
        }
        sending = [session_id for session_id, client in self._clients.items() if client.is_sending_in_vain(now_ns)]
        silent = [session_id for session_id, client in self._clients.items() if client.ignores_handshakes(now_ns)]
        stuck = [session_id for session_id in sending if self._clients[session_id].is_stuck]
        self.traffic = Traffic(now_ns, answered_ns, sending, stuck=stuck).with_silent(silent)

    def _note_growth(self, session_id: str, before: Peer | None, peer: Peer, now_ns: int) -> bool:
        """Return whether the client was answered since the last reading."""
        received, sent = _growth(before, peer)
        if not received and session_id not in self._clients:
            return False
        client = self._clients.setdefault(session_id, _Client())
        last_ns = self.traffic.read_ns
        seconds = (now_ns - last_ns) / SECOND_NS
        has_handshake = peer.last_handshake not in (0, before and before.last_handshake)
        initiations = self._initiations(session_id)
        client.is_stuck = initiations >= STUCK_INITIATIONS

        if received:
            client.heard_ns = now_ns
            client.initiated_ns = 0
        elif sent % PADDING_BYTES and now_ns >= client.heard_ns + HEARD_NS:
            client.initiated_ns = client.initiated_ns or now_ns

        own_keepalives = 2 + int(seconds / min(peer.keepalive or KEEPALIVE_TIMEOUT_S, KEEPALIVE_TIMEOUT_S))
        can_receive = last_ns <= client.heard_ns + HEARD_NS and not initiations
        if can_receive and has_data(sent, own_keepalives, has_handshake=has_handshake):
            client.note_answer(now_ns)
            return True
        is_sending = has_data(received, 1 + round(seconds), has_handshake=has_handshake)  # one keepalive per second
        if is_sending and not any(map(self._is_restricted, peer.allowed_ips)):
            client.note_question(now_ns)
        return False


def _growth(before: Peer | None, peer: Peer) -> tuple[int, int]:
    """Return the bytes received and sent. A recreated peer counts from 0."""
    if before is None or peer.received_bytes < before.received_bytes or peer.sent_bytes < before.sent_bytes:
        return peer.received_bytes, peer.sent_bytes
    return peer.received_bytes - before.received_bytes, peer.sent_bytes - before.sent_bytes


def has_data(count: int, keepalives_max: int, *, has_handshake: bool) -> bool:
    """Return whether `count` bytes are more than keepalives and handshake messages can explain."""
    if has_handshake:
        keepalives_max += HANDSHAKE_KEEPALIVES
    messages_max = HANDSHAKE_MESSAGES_MAX if has_handshake or count % PADDING_BYTES else 0
    if count > keepalives_max * KEEPALIVE_BYTES + messages_max * (INITIATION_BYTES + RESPONSE_BYTES):
        return True
    for initiations, responses in product(range(messages_max + 1), repeat=2):
        keepalives, rest = divmod(count - initiations * INITIATION_BYTES - responses * RESPONSE_BYTES, KEEPALIVE_BYTES)
        if not rest and 0 <= keepalives <= keepalives_max:
            return False
    return True
