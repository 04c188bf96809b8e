"""Resumes the sessions that other nodes hand over to a node without a gateway.

A gateway does that itself, and so does a worker that asks for arrivals. Otherwise nothing would, so the process resumes
them without a binding.
"""

import logging

from raftstore.errors import RaftstoreError
from raftstore.node.gateway_api import Node, take_up
from raftstore.system.tasks import TaskSet
from raftstore.types import Session, SessionState

log = logging.getLogger("raftstore.cli.run")  # Operators filter their logs by this name.

RESUMES_MAX = 1_024  # concurrent resumes. The cluster releases any further sessions at their freeze_by_ms.


class Resumer:
    """Resumes the sessions that other nodes hand over to this one, without a binding.

    Their clients reattach when they connect.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._tasks = TaskSet()

    def __call__(self, session: Session) -> None:
        if session.state is not SessionState.FROZEN or len(self._tasks) >= RESUMES_MAX:
            return  # A gateway in this process handles the sessions that stay here.
        self._tasks.start(self._adopt(session))

    async def _adopt(self, session: Session) -> None:
        try:
            await take_up(self._node, session, None)
        except RaftstoreError as outcome:
            log.info("session %s was handed over to this node, but not resumed: %s", session.session_id, outcome)
