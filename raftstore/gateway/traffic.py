"""What a data path measures of the answers that its clients get."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from raftstore.status import TrafficStatus

ANSWERING_NS = 10 * 10**9  # For so long after its last answer a gateway counts as answering.
ASKING_NS = 60 * 10**9  # For so long a client that answers no handshake counts as asking. Then it may have left.


class Traffic(NamedTuple):
    """Whether clients get answers, as of one reading of the data path's counters. Times are `SystemClock`'s."""

    read_ns: int = 0
    answered_ns: int = 0  # the last reading that showed data for a client who could receive it, or 0
    asking: Collection[str] = ()  # the clients that keep asking and get nothing

    def status(self) -> TrafficStatus:
        """Return what the node's status shows."""
        is_answering = self.answered_ns > 0 and self.read_ns < self.answered_ns + ANSWERING_NS
        return TrafficStatus(is_answering=is_answering, unanswered_clients=len(self.asking))
