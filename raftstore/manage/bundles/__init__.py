"""Bundles. Each is one file with all that one node needs. Begin at `file_format.py`."""

from raftstore.manage.bundles.writing import write_bundle

__all__ = ["write_bundle"]
