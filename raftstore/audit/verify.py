"""Public alias for the per-trail result type of `raftstore.manage.verify_audit`."""

from raftstore.store.audit.verify import VerifyReport

__all__ = ["VerifyReport"]
