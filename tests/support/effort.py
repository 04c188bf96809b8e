"""Keeps the tests short. This file says how many random seeds they try, and how large their log files are."""

import os

from raftstore.store.storage.values import Limits

IS_THOROUGH = bool(os.environ.get("RAFTSTORE_THOROUGH"))

# Each start of a node reads its log file to the end, so these files are as small as the other limits allow.
SMALL_LOG = Limits(segment_bytes=2 << 20)
SMALL_STORAGE = {"disk_free_min_bytes": 0, "wal_segment_bytes": SMALL_LOG.segment_bytes}  # [storage] in cluster.conf


def some_of(seeds: range) -> range:
    """Return every third seed, or all of them if RAFTSTORE_THOROUGH is set."""
    return seeds if IS_THOROUGH else seeds[::3]
