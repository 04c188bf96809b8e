"""The expiry dates of peers in files. WireGuard has none, so `export` writes each into a comment for `import`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime

from raftstore.system.times import parse_time
from raftstore.wireguard.clients.expiry import EXPIRY_MAX_S
from raftstore.wireguard.server_files.model import ServerPeer

DATE_CHARS_MAX = 64  # A longer text in a file is no expiry date.
DATE_ADVICE = "write it like 2027-03-31T18:00:00Z"

_COMMENT = re.compile(r"# ?raftstore (expires|expired)\b(.*)")
_DAY = re.compile(r"\d{4}-\d\d-\d\d")


def read_date(text: str) -> int | None:
    """Return the Unix time in seconds, or None if this is no date. A duration or "today" means nothing in a file."""
    if len(text) <= DATE_CHARS_MAX and _DAY.match(text):
        with suppress(ValueError):
            at_s = parse_time(text, 0) // 1_000
            return at_s if 0 < at_s <= EXPIRY_MAX_S else None
    return None


def written_date(at_s: int) -> str:
    """Return the date as one word that means the same in every time zone."""
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%SZ}"


def date_comments(peer: ServerPeer) -> list[str]:
    """Return the line from which `read_date_comment` gets the peer's date back, if it has one."""
    if peer.expires_at is None:
        return []
    return [f"# raftstore {'expired' if peer.has_expired else 'expires'} {written_date(peer.expires_at)}"]


def read_date_comment(peer: ServerPeer, comments: Iterable[str]) -> None:
    """Give the peer the date in its comments. With a damaged one it is left out, or it would get in for ever."""
    for comment in filter(None, map(_COMMENT.fullmatch, comments)):
        peer.expires_at = read_date(comment[2].strip())
        peer.has_expired = peer.is_disabled and comment[1] == "expired"
        if peer.expires_at is None:
            peer.problem = f"the expiry date in its comment cannot be read; {DATE_ADVICE}"
