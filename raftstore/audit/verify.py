"""The public name of what `raftstore.manage.verify_audit` says about one trail."""

from raftstore.store.audit.verify import VerifyReport

__all__ = ["VerifyReport"]
