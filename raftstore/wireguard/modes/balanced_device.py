"""The device for `balanced` mode, which keeps each client that it does not serve as a *standby peer*.

A standby peer has the client's keys and no allowed IPs. It can complete a handshake, but WireGuard passes none of its
packets. It has no keepalive, and gets an endpoint only for a round of handshake initiations. So the gateway never dials
a client that it does not serve.

**Why nothing here lets a packet through.** A peer gets allowed IPs only from `set` and `update`, as in every mode.
`peers` hides the standby peers, so none is mistaken for a served client that needs restoring. `attend` recreates a peer
only with the allowed IPs that the device has just reported, and all of this runs in one thread.
"""

import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from raftstore.gateway.modes.balanced import PROOF_NS
from raftstore.wireguard.kernel.device import AGAIN_AFTER_S, AT_ONCE, Device, Peer, silenced

ROUND_S = 7.0  # The length of a round of initiations. WireGuard would otherwise retry every 5 s, for 90 s.
SESSION_HEARD_S = 0.25  # A kept session counts as working if a packet arrives within this time.


@dataclass(slots=True)
class _Round:
    """The handshake initiations to one client. Times are from `time.monotonic`."""

    remote: str
    due_s: list[float]
    ends_s: float
    kept_at_bytes: int | None = None  # the peer's received bytes when its session was kept, until that is replaced

    @classmethod
    def beginning(cls, remote: str, after_s: float = 0.0, kept_at_bytes: int | None = None) -> _Round:
        start_s = time.monotonic() + after_s
        return cls(remote, [start_s + pause_s for pause_s in (0.0, *AGAIN_AFTER_S)], start_s + ROUND_S, kept_at_bytes)

    @property
    def next_s(self) -> float:
        return self.due_s[0] if self.due_s else self.ends_s

    def is_answered_by(self, served: Peer) -> bool:
        return served.is_connected and served.received_bytes != self.kept_at_bytes


class StandbyDevice(Device):
    """Looks like a `Device` that has only the served clients. `attend` manages the others."""

    def __init__(self, name: str, *, key: str, port: int) -> None:
        super().__init__(name, key=key, port=port)
        self.connected_from: Collection[str | None] = ()  # the endpoints of the served clients that have a session
        self._served: set[str] = set()  # One of these may have lost its allowed IPs, and must still be released.
        self._reported: dict[str, Peer] = {}  # the standby peers as they were when their handshakes were reported
        self._rounds: dict[str, _Round] = {}
        self._has_gaps = True  # whether a standby peer may be missing

    # --- the served clients -------------------------------------------------------------------------------------------
    def peers(self) -> dict[str, Peer]:
        """Return the peers that are served here."""
        return self._read_state()[0]

    def _read_state(self) -> tuple[dict[str, Peer], dict[str, Peer]]:
        """Return the served peers and the standby peers."""
        there = super().peers()
        self._served = {key for key, peer in there.items() if peer.addresses or peer.networks or key in self._served}
        served = {key: there.pop(key) for key in self._served}
        self.connected_from = {peer.endpoint for peer in served.values() if peer.is_connected}
        return served, there

    def set(self, peers: Collection[Peer]) -> list[Peer]:
        """Admit these clients. One that just completed a handshake here keeps its session, and gets no initiation.

        This saves it a round trip. But another gateway's initiation may have crossed with this handshake, leaving the
        client with different session keys. So it is sent an initiation after all, unless one of its packets arrives
        soon.
        """
        standby = self._read_state()[1] if any(peer.key not in self._served for peer in peers) else {}
        alike = {p.key: found for p in peers if (found := standby.get(p.key)) and _has_keys_of(p, found)}
        kept = {key: self._reported.get(key, found) for key, found in alike.items() if _has_fresh_handshake(found)}
        self.remove(peer.key for peer in peers if peer.key in standby and peer.key not in alike)
        to_initiate = super().set([replace(peer, endpoint=None) if peer.key in kept else peer for peer in peers])
        for key, proven in kept.items():
            if proven.endpoint is not None:
                self._rounds[key] = _Round.beginning(proven.endpoint, SESSION_HEARD_S, alike[key].received_bytes)
        return to_initiate

    def update(self, peers: Iterable[Peer]) -> None:
        """Configure these peers, which are served from now on."""
        peers = list(peers)
        self._served.update(peer.key for peer in peers)
        super().update(peers)

    def remove(self, keys: Iterable[str]) -> None:
        """Remove these peers with their sessions and endpoints. The next `attend` adds them back as standby peers."""
        keys = list(keys)
        super().remove(keys)
        for key in keys:
            self._served.discard(key)
            self._reported.pop(key, None)
            self._rounds.pop(key, None)
            self._has_gaps = True

    # --- the standby peers --------------------------------------------------------------------------------------------
    def begin_round(self, key: str, remote: str) -> None:
        """Let `attend` send this client handshake initiations until it answers, unless it has a working session."""
        if key not in self._rounds or self._rounds[key].kept_at_bytes is None:
            self._rounds[key] = _Round.beginning(remote)

    def needs_attention(self) -> bool:
        """Return whether `attend` has work to do, even if no packet has arrived."""
        now_s = time.monotonic()
        return self._has_gaps or any(each.next_s <= now_s for each in self._rounds.values())

    def attend(self, clients: Mapping[str, Peer], waiting: Collection[str]) -> tuple[dict[str, str], list[Peer]]:
        """Create standby peers for the clients that are not served, and advance the rounds.

        Returns, by key, the endpoints of the standby peers that completed a handshake since the last call, and the
        peers that need an initiation now. `waiting` are the keys of the peers whose last initiation is still queued.
        """
        served, standby = self._read_state()
        blanks = {key: blank for key, blank in clients.items() if key not in served}
        valid = {key: peer for key, peer in standby.items() if key in blanks and self._is_valid(peer, blanks[key])}
        with_handshake = {key: peer for key, peer in valid.items() if peer.last_handshake}
        reported = {key: self._reported[key] for key, peer in with_handshake.items() if self._was_reported(peer)}
        proofs = {key: peer.endpoint for key, peer in with_handshake.items() if key not in reported and peer.endpoint}

        gaps = [key for key in blanks if key not in valid]
        to_reset = {key: blanks[key] for key in gaps[:AT_ONCE]}  # After a large import, do not block releases.
        for key, each in list(self._rounds.items()):
            if key in waiting:
                self._rounds[key] = _Round.beginning(each.remote, AGAIN_AFTER_S[0])
            elif key in served and not each.is_answered_by(served[key]):
                to_reset |= self._continue_round(served[key])
            elif key in blanks and key not in proofs:
                to_reset |= self._continue_round(blanks[key])
            else:
                del self._rounds[key]

        super().remove((standby.keys() - valid.keys()) | (to_reset.keys() & (served.keys() | standby.keys())))
        super().update(map(silenced, to_reset.values()))
        self._reported = {key: peer for key, peer in (with_handshake | reported).items() if key not in to_reset}
        self._has_gaps = len(gaps) > AT_ONCE
        return proofs, [peer for peer in to_reset.values() if peer.endpoint]

    def _is_valid(self, peer: Peer, blank: Peer) -> bool:
        """Return whether a standby peer may stay as it is.

        The session of an unused proof must end. Otherwise WireGuard would answer the client with keepalives, and the
        client would never notice that its packets are dropped. A peer that has only responded to an initiation stays,
        because its client may be about to complete the handshake.
        """
        if not _has_keys_of(blank, peer) or peer.keepalive:
            return False
        if peer.last_handshake:
            return _has_fresh_handshake(peer)
        was_initiated = peer.endpoint is not None and not peer.received_bytes
        return not was_initiated or peer.key in self._rounds  # A previous process may have left a round behind.

    def _was_reported(self, peer: Peer) -> bool:
        return peer.key in self._reported and self._reported[peer.key].last_handshake == peer.last_handshake

    def _continue_round(self, peer: Peer) -> dict[str, Peer]:
        """Return the peer if it must be recreated now: with an endpoint to retry, or without one to give up."""
        each = self._rounds[peer.key]
        now_s = time.monotonic()
        if now_s < each.next_s:
            return {}
        if not each.due_s:
            del self._rounds[peer.key]
            return {} if peer.key in self._served else {peer.key: peer}
        each.due_s = [due_s for due_s in each.due_s if due_s > now_s]
        each.kept_at_bytes = None
        return {peer.key: replace(peer, endpoint=each.remote)}


def standby_peer(client: Peer) -> Peer:
    """Return the peer to configure for a client that is not served here."""
    return Peer(client.key, frozenset(), preshared_key=client.preshared_key)


def _has_keys_of(client: Peer, peer: Peer) -> bool:
    return peer.preshared_key == client.preshared_key


def _has_fresh_handshake(peer: Peer) -> bool:
    """WireGuard's timestamps use the wall clock, which may have been set back since."""
    return abs(time.time() - peer.last_handshake) < PROOF_NS / 10**9
