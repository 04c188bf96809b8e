"""A bundle is a single file with everything that one node needs. Start reading at `file_format.py`."""

from raftstore.manage.bundles.writing import write_bundle

__all__ = ["write_bundle"]
