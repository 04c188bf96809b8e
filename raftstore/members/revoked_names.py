"""The cluster-wide revocations: certificate names, each with a time, stored as one string in the cluster map.

A certificate with such a name is refused if its `notBefore` is earlier than that time, in Unix seconds. No entry
applies forever, and none is far in the future, so issuing a new certificate undoes any mistake, even without a
majority. Lines in the `revoked` file (raftstore/transport/revocations.py) apply as well, regardless of the
cluster map.

Entries never expire, because the cluster does not know when a certificate does. They survive `recover`, and the restore
of a backup that has them.
"""

import heapq
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import lru_cache
from operator import itemgetter
from types import MappingProxyType
from typing import Final

# Revoked names in the cluster map, which then still fits into a request of the default size. Beyond that, or beyond
# `limits.entry_bytes_max`, `cert revoke` and `member remove` fail. `cert forget` makes room.
REVOKED_NAMES_MAX: Final = 512
# How far a new entry's time may be ahead of the leader's clock. Beyond that, `cert revoke` and `member remove` fail.
REVOKED_AHEAD_MAX_S: Final = 300
NOBODY: Final[Mapping[str, int]] = MappingProxyType({})

_ENTRY = re.compile(r"([A-Za-z0-9._@-]{1,64})=([1-9][0-9]{0,9})")


def pack_revoked(revoked: Mapping[str, int]) -> str:
    """Return the string for the cluster map, such as "alice=1797933600 bob=1798020000"."""
    return " ".join(f"{name}={before}" for name, before in sorted(revoked.items()))


@lru_cache(maxsize=8)  # Called for each connection.
def read_revoked_names(text: str) -> Mapping[str, int] | None:
    """Parse the output of `pack_revoked`. Returns None if it would not produce this string. Never raises."""
    entries = [_ENTRY.fullmatch(entry) for entry in text.split(maxsplit=REVOKED_NAMES_MAX)]
    revoked = {entry[1]: int(entry[2]) for entry in entries if entry is not None}
    is_valid = len(revoked) <= REVOKED_NAMES_MAX and pack_revoked(revoked) == text
    return MappingProxyType(revoked) if is_valid else None


def beyond(revoked: Mapping[str, int], known: Mapping[str, float]) -> dict[str, int]:
    """Return the entries of `revoked` that refuse a certificate which `known` does not refuse."""
    return {name: before for name, before in revoked.items() if before > known.get(name, 0)}


def latest(revoked: Mapping[str, float]) -> dict[str, float]:
    """Return the REVOKED_NAMES_MAX entries with the latest times."""
    return dict(heapq.nlargest(REVOKED_NAMES_MAX, revoked.items(), key=itemgetter(1)))


def time_text(before: float) -> str:
    """Return a time as the file `revoked` has it."""
    return f"{datetime.fromtimestamp(before, UTC):%Y-%m-%dT%H:%M:%SZ}"


def changes_in_words(previous: Mapping[str, int], revoked: Mapping[str, int]) -> list[str]:
    """Describe the changes between two lists, for the audit trail."""
    changed = [name for name, before in revoked.items() if previous.get(name) != before]
    return [
        *(f"{name} is revoked before {time_text(revoked[name])}" for name in changed),
        *(f"the revocation of {name} is forgotten" for name in previous if name not in revoked),
    ]


def why_not_listed(previous: Mapping[str, int], wanted: Mapping[str, int], asked_by: str, now_s: float) -> str | None:
    """Return why `asked_by` must not replace the list `previous` with `wanted`, or None."""
    for name, before in beyond(wanted, previous).items():
        if before > now_s + REVOKED_AHEAD_MAX_S:
            return (
                f"{name} could not get a new certificate until {time_text(before)}, and the leader's clock says "
                f"{time_text(now_s)}; fix whichever clock is wrong"
            )
    if asked_by in previous and beyond(previous, wanted):
        # The leader sees only the name. The request may have come through a node that has not seen the revocation yet.
        return (
            f"a certificate of {asked_by} is revoked, so no certificate with that name may undo a revocation; use the "
            "certificate of another operator, or the Unix socket of a node"
        )
    return None
