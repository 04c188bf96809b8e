"""Checks that a worker's call binds or ends no session once its node can know that the caller has gone.

The node can know that when the connection has ended, or when it has read a line that the worker sent after the caller
had gone. So the check relies neither on the `cancel` request nor on the node's record of it.
"""

from functools import partial
from math import inf
from typing import Any

from jepsen_like.sim.callers.call_watch import watch
from jepsen_like.sim.cluster.process import Process
from raftstore.core.proposals import Request
from raftstore.node.calls.call import Call, Commit, GiveUp, Wait
from raftstore.protocol import ops
from raftstore.protocol.worker_wire import Message

_ENDS = (ops.end, ops.terminate)


class Callers:
    """What is known about the callers on one connection. Requests are named by their ids, which grow."""

    def __init__(self) -> None:
        self.last_read = 0  # the newest request that the node has read
        self.have_all_gone = False
        self.gone_after: dict[int, int] = {}  # for each call without a caller, the last request sent until then

    def follow(self, process: Process, call: Call[Any], request: Message) -> None:
        """Check each operation that this call submits. A handle's write is no such call, and has to finish."""

        def check_when_submitted(wait: Wait) -> None:
            if isinstance(wait, (Commit, GiveUp)) and (wait.request.binds or wait.request.op in _ENDS):
                process.before_submit[wait.request] = partial(self._check, process, request, wait.request)

        watch(call, check_when_submitted)

    def _check(self, process: Process, request: Message, step: Request) -> None:
        if self.has_gone(request):
            what = f"{process.name} proposed {step.op.name} for {step.session_id}"
            process.world.violation("workers", f"{what} after the caller of that {request['op']} had gone")

    def has_gone(self, request: Message) -> bool:
        """Return whether the node can know that the caller of this request has gone."""
        return self.have_all_gone or self.last_read > self.gone_after.get(request["id"], inf)
