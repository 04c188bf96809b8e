"""Says how far the tests search that try the same thing with many random seeds."""

import os

IS_THOROUGH = bool(os.environ.get("RAFTSTORE_THOROUGH"))


def some_of(seeds: range) -> range:
    """Return every third seed, or all of them if RAFTSTORE_THOROUGH is set."""
    return seeds if IS_THOROUGH else seeds[::3]
