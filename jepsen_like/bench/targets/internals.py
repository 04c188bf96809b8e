"""The private names that the targets need. The last release runs them too (`--beside`), and keeps these elsewhere."""

from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING or find_spec("raftstore.node"):
    from raftstore.node.environment import Environment
    from raftstore.node.service_api import resume_arrivals_with
    from raftstore.storage.values import SnapshotInfo
    from raftstore.storage.writer import StorageWorker
else:
    from raftstore.store.node.environment import Environment
    from raftstore.store.node.service_api import resume_arrivals_with
    from raftstore.store.storage.values import SnapshotInfo
    from raftstore.store.storage.worker import StorageWorker

__all__ = ["Environment", "SnapshotInfo", "StorageWorker", "resume_arrivals_with"]
