"""The number of this release. It stands here and not in `raftstore/__init__.py`, so that every floor can import it."""

__version__ = "0.4.0"
