"""The challenge that a client must answer before a node calls the cluster for it.

A signature does not prove that a request is fresh, or where it came from. That matters twice:

- A login replaces the user's live session, so a replayed login would disconnect the user.
- The node sends the session's traffic to the address of the request, and a copy can come from any address.

So each request carries a cookie that this process has just sent to that address. An attacker who relays all packets in
both directions still passes, because that looks exactly like a NAT. It can drop the traffic, but not read or forge it.
"""

import secrets
import time
from collections import Counter

from .protocol import KEY_BYTES, Address, BadPacket, derive

COOKIE_LIFE_MS = 5_000  # A request delayed for longer is dropped, and its client retries.
STAMP_BYTES = 8


class Cookies:
    """Keeps one number per user and nothing per cookie, so replayed `Hello` messages cannot exhaust memory."""

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(KEY_BYTES)  # Neither another node nor the next process accepts our cookies.
        self._redeemed: Counter[str] = Counter()

    def issue(self, user: str, remote: Address) -> bytes:
        return self._cookie(user, remote, now_ms().to_bytes(STAMP_BYTES))

    def redeem(self, cookie: bytes, user: str, remote: Address) -> None:
        """Accept a cookie once, and invalidate this user's other cookies. Raises BadPacket."""
        stamp = cookie[:STAMP_BYTES]
        if not secrets.compare_digest(cookie, self._cookie(user, remote, stamp)):
            raise BadPacket("its cookie was used already, or was not sent to this address")
        if now_ms() - int.from_bytes(stamp) > COOKIE_LIFE_MS:
            raise BadPacket("its cookie has expired")
        self._redeemed[user] += 1

    def _cookie(self, user: str, remote: Address, stamp: bytes) -> bytes:
        return stamp + derive(self._secret, "cookie", user, str(remote), str(self._redeemed[user]), stamp)


def now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
