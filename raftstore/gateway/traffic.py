"""A data path's measurements of whether its clients get replies."""

import heapq
from collections.abc import Collection
from typing import NamedTuple

from raftstore.status import TrafficStatus

CLIENTS_NAMED_MAX = 3  # how many unanswered clients of each kind the status names
ANSWERING_NS = 10 * 10**9  # how long after its last reply a gateway still counts as answering
ASKING_NS = 60 * 10**9  # how long a client that ignores handshakes counts as waiting, rather than offline


class Traffic(NamedTuple):
    """Whether clients get replies, as of one reading of the data path's counters. Times are from `SystemClock`."""

    read_ns: int = 0
    answered_ns: int = 0  # the last reading that showed data for a client that could receive it, or 0
    asking: Collection[str] = ()  # the clients that seem to be waiting for a reply
    silent: Collection[str] = ()  # those of them that send nothing and ignore handshakes, so they may have left
    stuck: Collection[str] = ()  # those of them that repeat their initiations, and complete no handshake

    def with_silent(self, session_ids: Collection[str]) -> Traffic:
        """Add clients that ignore handshakes, except those that are already counted."""
        added = set(session_ids).difference(self.asking)
        return self._replace(asking={*self.asking, *added}, silent={*self.silent, *added})

    def status(self) -> TrafficStatus:
        """Return what the node's status shows."""
        is_answering = self.answered_ns > 0 and self.read_ns < self.answered_ns + ANSWERING_NS
        sending = len(self.asking) - len(self.silent)
        status = TrafficStatus(is_answering=is_answering, unanswered_clients=sending, silent_clients=len(self.silent))
        if without_reply := set(self.asking).difference(self.silent, self.stuck):
            status["without_reply"] = heapq.nsmallest(CLIENTS_NAMED_MAX, without_reply)
        if self.stuck:
            status["without_handshake"] = heapq.nsmallest(CLIENTS_NAMED_MAX, self.stuck)
        return status
