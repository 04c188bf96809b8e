"""Ends sessions from outside the cluster, at whichever node is able to."""

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack

from raftstore.client import Client, Forbidden, Unreachable
from raftstore.errors import RaftstoreError, Rejected, Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.types import Reason, SessionState

ENDS_AT_ONCE_MAX = 16  # How many sessions `raftstore session end` ends concurrently. The others are queued.


async def end_sessions(
    cluster: Cluster, session_ids: Iterable[str], reason: str, *, force: bool, timeout_ms: int | None
) -> dict[str, bool | RaftstoreError]:
    """Call `end` for each id, and return its result or its error. One failure does not keep the others from ending."""
    async with cluster.connect() as client:
        first = (await client.status())["node"]
    turns = asyncio.Semaphore(ENDS_AT_ONCE_MAX)
    async with AsyncExitStack() as stack:
        clients: dict[str, Client] = {}

        def client_of(node_id: str) -> Client:
            if node_id not in clients:
                clients[node_id] = cluster.client(cluster.config.node(node_id))
                stack.push_async_exit(clients[node_id])
            return clients[node_id]

        async def end(session_id: str) -> bool | RaftstoreError:
            route = _Route(cluster, first)
            async with turns:
                while (node_id := route.next_node()) is not None:
                    try:
                        client = client_of(node_id)
                        return await client.end(session_id, reason=reason, force=force, timeout_ms=timeout_ms)
                    except RaftstoreError as problem:
                        route.note(problem)
            return route.problem

        unique = list(dict.fromkeys(session_ids))
        return dict(zip(unique, await asyncio.gather(*map(end, unique)), strict=True))


class _Route:
    """The nodes to ask about one session. Each is asked at most once."""

    problem: RaftstoreError  # the last answer of a node, or why the first one gave none

    def __init__(self, cluster: Cluster, first: str) -> None:
        self._cluster = cluster
        self._asked: list[str] = []
        self._candidates = [first]

    def next_node(self) -> str | None:
        """Return the node to ask now, or None if `problem` is final."""
        known = self._cluster.config.node_ids
        node_id = next((one for one in self._candidates if one in known and one not in self._asked), None)
        if node_id is not None:
            self._asked.append(node_id)
        return node_id

    def note(self, problem: RaftstoreError) -> None:
        """Record why the last node has not ended the session."""
        is_first = len(self._asked) == 1
        if isinstance(problem, (Unreachable, Forbidden)) and not is_first:
            # The refusal that led to this node says more. A node's certificate is valid only at its own node.
            self.problem.add_note(f"{self._asked[-1]} could not be asked: {problem}")
            return
        self.problem = problem
        self._candidates = self._alternatives(problem)

    def _alternatives(self, problem: RaftstoreError) -> list[str]:
        config = self._cluster.config
        anyone = [] if config.is_sticky else list(config.node_ids)
        if isinstance(problem, Rejected) and problem.ask_instead is not None:
            return [problem.ask_instead, *anyone]
        if isinstance(problem, Rejected) and problem.session is not None:
            # This node may be unable to reach an owner that still holds its lease.
            is_living = problem.session.state is not SessionState.TERMINATED
            return [problem.session.owner] if is_living and problem.reason is Reason.OWNER_STILL_LIVE else []
        is_unable = isinstance(problem, Unavailable) and problem.reason is not Reason.NOT_RELEASED
        return anyone if is_unable and self._cluster.node_id is None else []
