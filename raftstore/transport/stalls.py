"""Recognizes a network path that drops large packets.

On such a path the handshake succeeds if its packets are small. The first large message then blocks the TCP stream, and
the receiver drops the silent connection. The nodes reconnect, and the same happens again. A peer that is down or paused
looks different, because it does not reconnect.
"""

from collections import deque
from collections.abc import Container

STALLS_MIN = 3  # This many stalled connections to one peer are reported as a problem with the path.
STALL_WINDOW_S = 60  # They must all have ended within this time.
CHECK_MTU = "the path may drop large packets, so check its MTU in both directions, such as with `ping -M do -s 1472`"


class Stalls:
    """Remembers for each peer when its latest connections were dropped as idle."""

    def __init__(self) -> None:
        self._times_ns: dict[str, deque[int]] = {}

    def record(self, peer_id: str, now_ns: int) -> None:
        """Record that a connection with this peer has stalled."""
        self._times_ns.setdefault(peer_id, deque(maxlen=STALLS_MIN)).append(now_ns)

    def keep_only(self, peer_ids: Container[str]) -> None:
        """Forget the nodes that are no longer peers."""
        self._times_ns = {peer_id: times for peer_id, times in self._times_ns.items() if peer_id in peer_ids}

    def is_stalling(self, peer_id: str, now_ns: int) -> bool:
        """Return whether the connections with this peer keep stalling."""
        times_ns = self._times_ns.get(peer_id, ())
        return sum(now_ns - time_ns < STALL_WINDOW_S * 10**9 for time_ns in times_ns) == STALLS_MIN

    def problems(self, now_ns: int) -> list[str]:
        """Return a sentence for each peer whose connections keep stalling."""
        stalling = [peer_id for peer_id in sorted(self._times_ns) if self.is_stalling(peer_id, now_ns)]
        return [f"its link to {peer_id} keeps connecting and then falls silent; {CHECK_MTU}" for peer_id in stalling]
