"""Computes each client's downtime, and the number of virtual IP moves."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

ANSWER_WITHIN_S = 1.0  # WireGuard queues packets during a handshake, so an answer can come very late.
STILL_DOWN_S = 5.0  # A client that is down for this long at the end of a row has not recovered.


@dataclass(slots=True)
class Request:
    """One datagram of a client. Times are in seconds, on any one clock."""

    sent_s: float
    answered_s: float | None = None

    @property
    def is_lost(self) -> bool:
        """Whether its answer came too late, or never."""
        return self.answered_s is None or self.answered_s - self.sent_s > ANSWER_WITHIN_S


Outage = tuple[float, float]  # start and end, in seconds since the start of the row


def outages(requests: Sequence[Request], start_s: float, end_s: float) -> list[Outage]:
    """Return when a client was not served between these two times.

    An outage lasts from a lost request until the next request that is answered, so a client loses nothing before its
    first request, and a sender that falls behind its schedule does not shorten an outage.
    """
    found = []
    since_s = None
    for request in requests:
        if not start_s <= request.sent_s < end_s:
            continue
        if request.is_lost and since_s is None:
            since_s = request.sent_s
        elif not request.is_lost and since_s is not None:
            found.append((since_s, request.sent_s))
            since_s = None
    if since_s is not None:
        found.append((since_s, end_s))
    return [(round(first_s - start_s, 2), round(last_s - start_s, 2)) for first_s, last_s in found]


@dataclass(frozen=True)
class Loss:
    """The downtime of a cluster's or a plain server's clients in one experiment."""

    lost_s: float  # of the worst-affected client
    is_still_down: bool  # whether a client had not recovered when the row ended
    broken: int  # TCP connections
    outages: list[list[Outage]]  # of each client

    @classmethod
    def of(cls, by_client: list[list[Outage]], broken: int, watch_s: float) -> Loss:
        """Summarize the outages of all clients in a row that lasted `watch_s`."""
        lost_s = max(sum(last_s - first_s for first_s, last_s in client) for client in by_client)
        every = itertools.chain.from_iterable(by_client)
        is_still_down = any(first_s <= watch_s - STILL_DOWN_S and last_s >= watch_s for first_s, last_s in every)
        return cls(round(lost_s, 1), is_still_down, broken, by_client)


def moves(holders: Sequence[str | None]) -> int:
    """Return how often the virtual IP went to another gateway. None marks a period without a holder."""
    known = [holder for holder in holders if holder is not None]
    return sum(before != after for before, after in itertools.pairwise(known))
