"""The revocations that a cluster shares: names of certificates, each with a time, as one text in the cluster map.

A certificate of such a name is refused if its `notBefore` is earlier than that time, which is in Unix seconds. No entry
holds for ever, and none lies far in the future. So a new certificate undoes every mistake, even without a majority.
A line of the file `revoked` (raftstore/store/transport/revocations.py) counts in addition, whatever the cluster says.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import lru_cache
from types import MappingProxyType
from typing import Final

REVOKED_NAMES_MAX: Final = 512  # With the longest names, the map still fits into a request of the usual size.
# So far the time of a new entry may be ahead of the leader's clock. Otherwise `cert revoke` writes only the file.
REVOKED_AHEAD_MAX_S: Final = 300
NOBODY: Final[Mapping[str, int]] = MappingProxyType({})

_ENTRY = re.compile(r"([A-Za-z0-9._@-]{1,64})=([1-9][0-9]{0,9})")


def pack_revoked(revoked: Mapping[str, int]) -> str:
    """Return the text for the cluster map, such as "alice=1797933600 bob=1798020000"."""
    return " ".join(f"{name}={before}" for name, before in sorted(revoked.items()))


@lru_cache(maxsize=8)  # A node asks for each connection.
def read_revoked_names(text: str) -> Mapping[str, int] | None:
    """Return what `pack_revoked` has packed, or None if it would not write this text. Never raises."""
    entries = [_ENTRY.fullmatch(entry) for entry in text.split(maxsplit=REVOKED_NAMES_MAX)]
    revoked = {entry[1]: int(entry[2]) for entry in entries if entry is not None}
    is_valid = len(revoked) <= REVOKED_NAMES_MAX and pack_revoked(revoked) == text
    return MappingProxyType(revoked) if is_valid else None


def beyond(revoked: Mapping[str, int], known: Mapping[str, float]) -> dict[str, int]:
    """Return the entries of `revoked` that refuse a certificate which `known` does not refuse."""
    return {name: before for name, before in revoked.items() if before > known.get(name, 0)}


def time_text(before: float) -> str:
    """Return a time as the file `revoked` has it."""
    return f"{datetime.fromtimestamp(before, UTC):%Y-%m-%dT%H:%M:%SZ}"


def changes_in_words(previous: Mapping[str, int], revoked: Mapping[str, int]) -> list[str]:
    """Say for the audit trail what has changed between two lists."""
    changed = [name for name, before in revoked.items() if previous.get(name) != before]
    return [
        *(f"{name} is revoked before {time_text(revoked[name])}" for name in changed),
        *(f"the revocation of {name} is forgotten" for name in previous if name not in revoked),
    ]


def why_not_listed(previous: Mapping[str, int], wanted: Mapping[str, int], asked_by: str, now_s: float) -> str | None:
    """Return why `asked_by` must not replace the list `previous` by `wanted`, or None."""
    for name, before in beyond(wanted, previous).items():
        if before > now_s + REVOKED_AHEAD_MAX_S:
            return (
                f"{name} could get no new certificate until {time_text(before)}, and the leader's clock says "
                f"{time_text(now_s)}; set the clock that is wrong"
            )
    if asked_by in previous and beyond(previous, wanted):
        # The leader knows only the name. The request may come through a node that has not heard of the revocation yet.
        return (
            f"a certificate of {asked_by} is revoked, so nobody of that name may take a revocation back; use the "
            "certificate of another operator, or the Unix socket of a node"
        )
    return None
