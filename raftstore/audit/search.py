"""Public alias for the result type of `raftstore.manage.find_owner`."""

from raftstore.store.audit.search import OwnerFound

__all__ = ["OwnerFound"]
