"""Logs the replays and conflicts that a host refuses. It refuses before it proposes, so the audit trail has none.

Committing them would let anyone who has recorded a request fill the cluster's log.
"""

import asyncio
import logging

from raftstore.node.requests.admission import Admission
from raftstore.system.wording import counted
from raftstore.types import Binding, Reason

log = logging.getLogger("raftstore.node")

REFUSAL_LINES_MAX = 60  # How many replays and conflicts a node logs per period. It then reports how many it left out.
REFUSAL_PERIOD_S = 60

# Not SESSION_EXISTS, because that is how a login with `replace=False` looks for a free id.
_LOGGED = (Reason.REPLAY_DETECTED, Reason.OWNERSHIP_CONFLICT)


class RefusalLog:
    """Only the node's event loop uses it."""

    def __init__(self, runtime: Admission) -> None:
        self._runtime = runtime
        self._refusals = 0  # in this period

    def note(self, session_id: str, binding: Binding, reason: Reason) -> None:
        """Log a failed login or reconnect, if its reason is a replay or a conflict."""
        if reason not in _LOGGED:
            return
        if not self._refusals:
            asyncio.get_running_loop().call_later(REFUSAL_PERIOD_S, self.end_period)
        self._refusals += 1
        if self._refusals <= REFUSAL_LINES_MAX:
            omits_address = self._runtime.machine.params["client_addresses"] == "omit"
            client = "a client" if omits_address else f"the client at {binding.remote!r}"
            log.warning("%s refused session %s to %s: %s", self._runtime.node_id, session_id, client, reason)

    def end_period(self) -> None:
        """Report how many lines were left out, and start counting again."""
        left_out, self._refusals = self._refusals - REFUSAL_LINES_MAX, 0
        if left_out > 0:
            requests = counted(left_out, "more request")
            log.warning(
                "%s refused %s for a replay or a conflict, without a line for each", self._runtime.node_id, requests
            )
