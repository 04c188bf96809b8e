"""Peer expiry dates in files. WireGuard has none, so `export` writes each as a comment for `import` to read."""

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime

from raftstore.system.times import parse_time
from raftstore.wireguard.clients.expiry import EXPIRY_MAX_S
from raftstore.wireguard.server_files.model import ServerPeer

DATE_CHARS_MAX = 64  # Longer text in a file is not an expiry date.
DATE_ADVICE = "write it like 2027-03-31T18:00:00Z"

_COMMENT = re.compile(r"#\s*raftstore\s+(expires|expired)\b(.*)", re.IGNORECASE)
_DAY = re.compile(r"\d{4}-\d\d-\d\d")


def read_date(text: str) -> int | None:
    """Return the Unix time in seconds, or None if this is not a date. A file cannot use a duration or "today"."""
    if len(text) <= DATE_CHARS_MAX and _DAY.match(text):
        with suppress(ValueError):
            at_s = parse_time(text, 0) // 1_000
            return at_s if 0 < at_s <= EXPIRY_MAX_S else None
    return None


def written_date(at_s: int) -> str:
    """Format the date as a single word that means the same in every time zone."""
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%SZ}"


def date_comments(peer: ServerPeer) -> list[str]:
    """Return the comment line with the peer's expiry date for `read_date_comment`, if it has a date."""
    if peer.expires_at is None:
        return []
    return [f"# raftstore {'expired' if peer.has_expired else 'expires'} {written_date(peer.expires_at)}"]


def read_date_comment(peer: ServerPeer, comments: Iterable[str]) -> None:
    """Set the peer's date from its comments. A peer with a corrupt date is skipped, or it would never expire."""
    for comment in filter(None, map(_COMMENT.fullmatch, comments)):
        peer.expires_at = read_date(comment[2].strip())
        peer.has_expired = peer.is_disabled and comment[1].lower() == "expired"
        if peer.expires_at is None:
            peer.problem = f"the expiry date in its comment cannot be read; {DATE_ADVICE}"
