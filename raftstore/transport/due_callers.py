"""Remembers the people and programs that call the API with a certificate that is due for renewal.

Only the node sees such a certificate, and a program reads no warning. A caller's latest call decides, so its next
certificate ends the warning at once. So does silence, because the caller may be gone for good. That takes no longer
than the warning period of the certificate, so that a short-lived one leaves no lasting alarm.

People and jobs use up a short-lived certificate, and get the next at their next login. Among many of them, somebody is
always near the end, so only gateways and scrapers are named for such a certificate.
"""

import logging
import ssl
import time
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from raftstore.transport.certs import OPERATOR, READ
from raftstore.transport.counters import Notices
from raftstore.transport.lifetimes import format_time, warning_period

DUE_CALLERS_MAX = 20  # How many callers with a due certificate a node names. Beyond that, it keeps the latest.
# How long a node names such a caller after its last call. That covers a daily job, and an open connection, which the
# node checks daily.
DUE_CALLER_SILENCE_MAX = timedelta(days=2)
LOGIN_LIFETIME_MAX = timedelta(days=10)  # A person's certificate that lasts no longer than this is never due.

log = logging.getLogger("raftstore.transport")


class DueCertificate(NamedTuple):
    """The certificate of a caller. Its times are Unix seconds."""

    name: str
    role: str  # as in the certificate's URI, such as "read" or "gateway/vpn-1"
    start_s: float
    end_s: float
    forget_at_s: float


class DueCallers:
    """The due certificates that one node has accepted. Only the node's event loop uses it."""

    def __init__(self) -> None:
        self._due: dict[tuple[str, str], DueCertificate] = {}  # by name and role, with the latest call last
        self._notices = Notices(log)

    def note(self, name: str, role: str, ssl_object: ssl.SSLObject | ssl.SSLSocket) -> None:
        """Record that this caller has been accepted on this connection."""
        shown = ssl_object.getpeercert() or {}
        start_s, end_s = (ssl.cert_time_to_seconds(str(shown[key])) for key in ("notBefore", "notAfter"))
        lifetime = timedelta(seconds=end_s - start_s)
        period = warning_period(lifetime)
        is_login = role in (READ, OPERATOR) and lifetime <= LOGIN_LIFETIME_MAX
        now_s = time.time()
        self._due.pop((name, role), None)
        if is_login or now_s < end_s - period.total_seconds():
            return
        forget_at_s = now_s + min(period, DUE_CALLER_SILENCE_MAX).total_seconds()
        self._due[name, role] = DueCertificate(name, role, start_s, end_s, forget_at_s)
        if len(self._due) > DUE_CALLERS_MAX:
            del self._due[next(iter(self._due))]
        end = format_time(datetime.fromtimestamp(end_s, UTC))
        self._notices.say(f"certificate of {name}", f"it expires on {end} (use 'raftstore cert client')")

    def current(self) -> list[DueCertificate]:
        """Return the certificates that are still in use, or were when they expired."""
        now_s = time.time()
        return [due for due in self._due.values() if now_s < due.forget_at_s]
