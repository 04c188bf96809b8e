"""Remembers the keys and addresses that clients no longer have.

An import leaves out such a key, because an old file must not undo a revocation. A new client gets such an address last,
because the LAN may still grant it what it granted its previous owner.

The shared table has few entries to spare, so many short digests share one numbered page. No gateway reads them.
"""

import re
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import batched

from raftstore.wireguard.clients.entry import ClientEntry

RETIRED = "wireguard-gone/"  # followed by the number of the page
RETIRED_PER_PAGE = 64  # A page is small, so that it fits into one change of the table together with a client.
# The cluster remembers this many pages of retired keys and addresses, and then forgets the oldest page.
RETIRED_PAGES_MAX = 512

_DIGEST_BYTES = 6
_PAGE = re.compile(rf"{RETIRED}(0|[1-9][0-9]*)")


class Retired:
    """The retired keys and addresses in a table, plus those that `add` has got since."""

    def __init__(self, entries: Mapping[str, bytes]) -> None:
        found = filter(None, map(_PAGE.fullmatch, entries))
        self._pages = dict(sorted((int(place[1]), entries[place[0]]) for place in found))
        digests = (bytes(each) for page in self._pages.values() for each in batched(page, _DIGEST_BYTES, strict=False))
        self._order = {digest: position for position, digest in enumerate(digests)}

    def position(self, text: str) -> int | None:
        """Return a number that is higher the later this key or address was retired, or None if the table lacks it."""
        return self._order.get(_digest(text))

    def add(self, texts: Iterable[str], *, has_room: bool = True) -> dict[str, bytes | None]:
        """Return the changes that retire these keys and addresses, after those of all earlier calls.

        They add one entry at most, so a client can be removed from a full table. Without `has_room` they add none, and
        forget the oldest page instead, because a full table must not prevent a revocation.
        """
        digests = b"".join(map(_digest, texts))
        pages_max = RETIRED_PAGES_MAX if has_room else len(self._pages)
        if not digests or not pages_max:
            return {}
        number = max(self._pages, default=0)
        if len(self._pages.get(number, b"")) >= RETIRED_PER_PAGE * _DIGEST_BYTES:
            number += 1
        self._pages[number] = self._pages.get(number, b"") + digests
        changes: dict[str, bytes | None] = {f"{RETIRED}{number}": self._pages[number]}
        if len(self._pages) > pages_max:
            oldest = min(self._pages)
            del self._pages[oldest]
            changes[f"{RETIRED}{oldest}"] = None
        return changes


def key_and_addresses(value: bytes) -> list[str]:
    """Return what is retired with the client that has this entry. A damaged entry must remain removable."""
    try:
        entry = ClientEntry.read(value)
    except KeyError, TypeError, ValueError:
        return []
    return [text for text in (entry.key, *entry.addresses[:RETIRED_PER_PAGE]) if isinstance(text, str)]


def _digest(text: str) -> bytes:
    return blake2b(text.encode(errors="replace"), digest_size=_DIGEST_BYTES).digest()
