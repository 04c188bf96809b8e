"""Decides between two processes that have one member's id, and whether the loser's data directory is marked.

The *claimant* has dialed a peer, and that peer's probes have found only a *rival* at the member's address
(raftstore/transport/duplicates.py). The first row that applies decides:

| the peer sees that | the claimant | its directory |
|---|---|---|
| the claimant's cluster map is newer than the peer's, which may have an outdated address | dials again | |
| the claimant has data, and a map that is older than the peer's | stops | is marked |
| the claimant has never joined, but has the store id of a rival that has | stops | is marked |
| the claimant answers at the member's other known address | stops | stays unmarked |
| nothing more | stops | is marked, with the two exceptions below |

A mark is permanent, and may hit the real node, so it needs a reason: a seat whose votes may be forgotten. A directory
that has never joined has no seat, unless it was copied before its original joined. A process that was a member first
may well be the original, whose address a copy has taken over. None of the rows admits a process.
"""

from enum import IntEnum


class Evidence(IntEnum):
    """What a peer knows about a process that it refuses as a duplicate. This is the refusal's `number`."""

    ADDRESS = 0  # Only the rival answers.
    TWO_ADDRESSES = 1  # Each of the two answers at one of the member's known addresses.
    STALE = 2  # The claimant's directory lacks something that the member has stored.


def needs_mark(evidence: int, *, has_joined: bool, was_admitted: bool) -> bool:
    """Return whether a refused process marks its directory. `was_admitted` is whether it has ever had a peer."""
    if evidence == Evidence.STALE:
        return True
    return evidence != Evidence.TWO_ADDRESSES and has_joined and not was_admitted
