"""The public name of what `raftstore.manage.find_owner` finds."""

from raftstore.store.audit.search import OwnerFound

__all__ = ["OwnerFound"]
