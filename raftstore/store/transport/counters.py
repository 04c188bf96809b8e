"""Counts connection events, and logs them without flooding the log.

Nodes that cannot talk to each other retry about once a second. The counters count each attempt, and the metrics show
them. The log gets a line only when something changes.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from enum import StrEnum

log = logging.getLogger("raftstore.transport")

NOTICES_MAX = 256  # how many subjects are remembered. Beyond that, the one that was silent for longest is forgotten.
# This many lines may be logged per period, which is about 10 MB a day. The log reports how many were suppressed.
LINES_MAX = 60
PERIOD_S = 60


class LinkEvent(StrEnum):
    """What can happen to a connection. These names stay the same, because metrics and logs show them."""

    # The other side failed to authenticate, or was refused.
    UNAUTHENTICATED_PEER = "UNAUTHENTICATED_PEER"  # It has no TLS 1.3, no certificate of this cluster, or a wrong one.
    HELLO_REFUSED = "HELLO_REFUSED"  # This node refused the other one. The reason is counted too.
    REFUSED_BY_PEER = "REFUSED_BY_PEER"  # The other node refused this one.
    HANDSHAKE_TIMEOUT = "HANDSHAKE_TIMEOUT"  # TLS or the first message took too long.
    HANDSHAKE_ABORTED = "HANDSHAKE_ABORTED"  # The other side disconnected before it identified itself.
    ACCEPT_LIMIT = "ACCEPT_LIMIT"  # There were too many unidentified connections or unknown nodes, so one was closed.
    # A node violated the protocol.
    FRAME_TOO_BIG = "FRAME_TOO_BIG"
    BAD_FRAME = "BAD_FRAME"
    MALFORMED_MESSAGE = "MALFORMED_MESSAGE"  # The handler could not decode a message.
    # A connection was opened or closed.
    CONNECTED = "CONNECTED"
    SUPERSEDED = "SUPERSEDED"  # Another connection with the same node has taken its place.
    SLOW_PEER = "SLOW_PEER"  # Too many bytes were queued for the other node.
    IDLE_PEER = "IDLE_PEER"  # The other node was silent for too long.
    PEER_CLOSED = "PEER_CLOSED"  # The other node closed it, or the network did.
    CLOSED_HERE = "CLOSED_HERE"  # This node is stopping.
    ISOLATED = "ISOLATED"  # A test or a demo cut it.
    PEER_REMOVED = "PEER_REMOVED"  # The other node is no longer a member of the cluster.
    GREETS_AGAIN = "GREETS_AGAIN"  # This node has learned its cluster id, and must announce it in a new hello.
    UNSENDABLE = "UNSENDABLE"  # A message was too long, so it was not sent.
    DIAL_FAILED = "DIAL_FAILED"  # The other node could not be reached.
    # This node had a problem with its port.
    FD_EXHAUSTED = "FD_EXHAUSTED"  # The process ran out of file descriptors.
    LISTEN_LOST = "LISTEN_LOST"  # The listening socket failed.


class Notices:
    """Logs a message about a subject only if it differs from the last one about that subject.

    Unauthenticated connections can come from any number of addresses, and each address is a subject. There is therefore
    also an overall limit of `LINES_MAX` lines per `PERIOD_S` seconds. At the end of the period, the log reports how
    many lines were suppressed.

    `later` calls a function after some seconds. By default the running event loop does that.
    """

    def __init__(
        self, logger: logging.Logger = log, later: Callable[[float, Callable[[], None]], object] | None = None
    ) -> None:
        self._log = logger
        self._later = later
        self._last: OrderedDict[str, str] = OrderedDict()
        self._lines = 0  # how many were logged in this period
        self._left_out = 0

    def say(self, subject: str, text: str, *, level: int = logging.WARNING) -> None:
        """Log `subject: text`, unless this was the last text about the subject."""
        if self._last.get(subject) != text:
            if self._lines >= LINES_MAX:
                self._left_out += 1
                return
            if self._lines == 0:
                (self._later or asyncio.get_running_loop().call_later)(PERIOD_S, self._end_period)
            self._lines += 1
            self._log.log(level, "%s: %s", subject, text)
        self._last[subject] = text
        self._last.move_to_end(subject)
        if len(self._last) > NOTICES_MAX:
            self._last.popitem(last=False)

    def clear(self, subject: str) -> None:
        """Forget the last message about a subject, because the problem is gone. If it recurs, it is logged again."""
        self._last.pop(subject, None)

    def _end_period(self) -> None:
        if self._left_out:
            text = "%d more lines like these were suppressed within %d s (the metrics count every event)"
            self._log.warning(text, self._left_out, PERIOD_S)
        self._lines = self._left_out = 0
