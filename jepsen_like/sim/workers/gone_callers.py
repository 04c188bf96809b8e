"""Checks that a worker's call binds or ends no session once its node can know that the caller has gone.

The node can know that when the connection has ended, or when it has read a line that the worker sent after the caller
had gone. So the check relies neither on the `cancel` request nor on the node's record of it.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from math import inf

from jepsen_like.sim.cluster.process import Process
from raftstore.core.proposals import Ticket
from raftstore.protocol import ops
from raftstore.protocol.worker_wire import Message

_ENDS = (ops.end, ops.terminate)


class Callers:
    """What is known about the callers on one connection. Requests are named by their ids, which grow."""

    def __init__(self) -> None:
        self.last_read = 0  # the newest request that the node has read
        self.have_all_gone = False
        self.gone_after: dict[int, int] = {}  # for each call without a caller, the last request sent until then

    def note_start(self, request: Message) -> None:
        """Record that the current task runs this request. A handle's write has to finish without its caller."""
        if "handle" not in request:
            _running.set((asyncio.current_task(), self, request))

    def has_gone(self, request: Message) -> bool:
        """Return whether the node can know that the caller of this request has gone."""
        return self.have_all_gone or self.last_read > self.gone_after.get(request["id"], inf)


_running: ContextVar[tuple[object, Callers, Message] | None] = ContextVar("running", default=None)


def check_steps(process: Process) -> None:
    """Check each operation that this process submits from now on."""
    runtime = process.node._runtime
    submit: Callable[[Ticket], None] = runtime.submit

    def check_and_submit(ticket: Ticket) -> None:
        step = ticket.request
        if (running := _running.get()) is not None and (step.binds or step.op in _ENDS):
            task, callers, request = running
            if task is asyncio.current_task() and callers.has_gone(request):  # Other tasks inherit the context.
                what = f"{process.name} proposed {step.op.name} for {step.session_id}"
                process.world.violation("workers", f"{what} after the caller of that {request['op']} had gone")
        submit(ticket)

    runtime.submit = check_and_submit  # type: ignore[method-assign]
