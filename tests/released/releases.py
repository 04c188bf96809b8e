"""The released commits. A new release needs one more line in RELEASES."""

from typing import NamedTuple

import pytest


class Release(NamedTuple):
    commit: str
    needs_upgrade: bool = False  # `raftstore upgrade` converts its data.
    has_new_data_format: bool = True  # Apart from that, it writes and closes its log like the previous release.
    has_workers: bool = False  # It speaks raftstore-worker/1.
    keeps_last_values: bool = False  # A node that stops without a majority writes the file `last_values`.


FORMAT_1 = Release("07bbe2d", needs_upgrade=True)
RELEASES = [
    FORMAT_1,
    Release("e376b77"),
    Release("4f510df", has_new_data_format=False),
    Release("c71e050"),  # Values and the short lease have changed its snapshots, and how a node ends its lease.
    Release("bda11cc", has_workers=True),  # Its snapshots and audit files have version 5.
    Release("50df361", has_new_data_format=False, has_workers=True),
    Release("ecaf262", has_new_data_format=False, has_workers=True),
    Release("176ffd0", has_new_data_format=False, has_workers=True),
    Release("4fed2fd", has_new_data_format=False, has_workers=True),
    Release("4dc3fff", has_new_data_format=False, has_workers=True),
    Release("4b72f5cb", has_new_data_format=False, has_workers=True),
    Release("8317d6f3", has_workers=True, keeps_last_values=True),  # Its snapshots and audit files have version 6.
]
LAST_TO_SERVE_AT_LEVEL_4 = next(release for release in RELEASES if release.commit == "8317d6f3")  # if it is held
FIRST_WITH_CHECKED_LOGINS = next(release for release in RELEASES if release.commit == "8317d6f3")  # by its scripts
LAST_RELEASE = RELEASES[-1]  # Only stored data is tested against the earlier ones.
WITH_WORKERS = [release for release in RELEASES if release.has_workers]
WITH_LAST_VALUES = [release for release in RELEASES if release.keeps_last_values]

# Each release, and whether its nodes are killed. A graceful shutdown, which also leaves a backup, is tested once for
# each data format, and for the last release.
ENDINGS = [
    pytest.param(release, kill, id=f"{release.commit}-{'killed' if kill else 'stopped'}")
    for release in RELEASES
    for kill in (False, True)
    if kill or release.has_new_data_format or release is LAST_RELEASE
]
