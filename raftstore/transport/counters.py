"""Counts connection events, and logs them without flooding the log.

Nodes that cannot talk to each other retry about once a second. The counters count each attempt, and the metrics show
them. The log gets a line only when something changes.
"""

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

    # The peer does not support TLS 1.3, has no certificate from this cluster, or presents another node's. If it is a
    # member, its certificate is wrong or has expired. Otherwise find out who is scanning your ports.
    UNAUTHENTICATED_PEER = "UNAUTHENTICATED_PEER"
    # This node refused the other one. The reason is counted too.
    HELLO_REFUSED = "HELLO_REFUSED"
    # The other node refused this one.
    REFUSED_BY_PEER = "REFUSED_BY_PEER"
    # TLS or the first message took too long. Either a machine is very slow, or strangers reach the port.
    HANDSHAKE_TIMEOUT = "HANDSHAKE_TIMEOUT"
    # The other side disconnected before it identified itself, as a port scan does.
    HANDSHAKE_ABORTED = "HANDSHAKE_ABORTED"
    # There were too many unidentified connections or unknown nodes, so one was closed. Protect the port with a
    # firewall.
    ACCEPT_LIMIT = "ACCEPT_LIMIT"
    # A message exceeds the limit. Run the same release on all nodes. If you already do, keep the log.
    FRAME_TOO_BIG = "FRAME_TOO_BIG"
    # The other side sent garbage. Run the same release on all nodes. If you already do, keep the log.
    BAD_FRAME = "BAD_FRAME"
    # A message could not be decoded.
    MALFORMED_MESSAGE = "MALFORMED_MESSAGE"
    # A connection was opened.
    CONNECTED = "CONNECTED"
    # Another connection with the same node has taken its place.
    SUPERSEDED = "SUPERSEDED"
    # A connection has ended that only asked which process answers at a member's address. Each new process causes some.
    PROBE_ENDED = "PROBE_ENDED"
    # The other node is not reading, so too many bytes were queued for it. Check that node and the network.
    SLOW_PEER = "SLOW_PEER"
    # The other node was silent for too long. If that happens three times in a minute, the log and `raftstore status`
    # point to the MTU, because the path may drop large packets.
    IDLE_PEER = "IDLE_PEER"
    # The other node closed the connection, or the network did.
    PEER_CLOSED = "PEER_CLOSED"
    # This node is stopping.
    CLOSED_HERE = "CLOSED_HERE"
    # A test or a demo cut the connection.
    ISOLATED = "ISOLATED"
    # The other node is no longer a member of the cluster.
    PEER_REMOVED = "PEER_REMOVED"
    # This node has learned its cluster id, and must announce it in a new hello.
    GREETS_AGAIN = "GREETS_AGAIN"
    # One of the two nodes has a new certificate, and reconnects to present it.
    CERTIFICATE_RENEWED = "CERTIFICATE_RENEWED"
    # The other node's certificate has expired since the connection was opened, or its CA has left `ca.pem`. Give that
    # node a new one.
    CERTIFICATE_LAPSED = "CERTIFICATE_LAPSED"
    # A message was too long, so it was not sent. Run the same release on all nodes. If you already do, keep the log.
    UNSENDABLE = "UNSENDABLE"
    # The other node could not be reached. Check that node and the network.
    DIAL_FAILED = "DIAL_FAILED"
    # The process ran out of file descriptors. It recovers automatically. Raise `ulimit -n`.
    FD_EXHAUSTED = "FD_EXHAUSTED"
    # The listening socket failed. The node opens it again.
    LISTEN_LOST = "LISTEN_LOST"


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
