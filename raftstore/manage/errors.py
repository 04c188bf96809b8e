"""What the operator's procedures raise, beside the errors of a call to a node."""

from __future__ import annotations

from raftstore.errors import RaftstoreError

RENEW = "Make new certificates with `raftstore cert renew NODE...` where ca.key is, and copy them to their nodes"


class ProcedureError(RaftstoreError):
    """A procedure cannot go on. The message says why, and what to do."""


class RefusedError(ProcedureError):
    """The cluster is not in a state that allows the procedure. Steps that were done before stay done."""


class NoNodeAnswersError(ProcedureError):
    """No node answers, so nothing was sent. `reasons` has one text for each node."""

    def __init__(self, reasons: list[str], advice: str) -> None:
        super().__init__(f"no node answers: {', '.join(reasons)}. {advice}.")
        self.reasons = reasons


class DamagedBackupError(ProcedureError):
    """A backup file is truncated or corrupt, or the file is of another kind. The message says which."""
