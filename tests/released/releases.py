"""The released commits. A new release needs one more line in RELEASES."""

from typing import NamedTuple


class Release(NamedTuple):
    commit: str
    needs_upgrade: bool = False  # Its nodes cannot work with today's. `raftstore upgrade` converts their data.


RELEASES = [
    Release("07bbe2d", needs_upgrade=True),
    Release("e376b77"),
    Release("4f510df"),
]

ROLLING = [release for release in RELEASES if not release.needs_upgrade]
