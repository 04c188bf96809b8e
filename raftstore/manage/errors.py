"""The errors that operator procedures raise, in addition to those from calls to a node."""

from raftstore.errors import RaftstoreError

RENEW = "Run `raftstore cert renew NODE...` on the machine with ca.key, and copy the new files to their nodes"
CHECK_DNS = "Check this machine's name servers, and the host names in cluster.conf"
USE_OWN_RELEASE = "Use the command of the nodes' own release. The manual's page \"Older releases\" says how to upgrade"


class ProcedureError(RaftstoreError):
    """A procedure cannot continue. The message says why, and what to do."""


class RefusedError(ProcedureError):
    """The cluster's state does not allow the procedure. Steps that were already completed are not undone."""


class NoNodeAnswersError(ProcedureError):
    """No node answers, so nothing was sent. `reasons` has one entry per node."""

    def __init__(self, reasons: list[str], advice: str) -> None:
        super().__init__(f"no node answers: {', '.join(reasons)}. {advice}.")
        self.reasons = reasons


class DamagedBackupError(ProcedureError):
    """A backup file is truncated or corrupt, or the file is of another kind. The message says which."""
