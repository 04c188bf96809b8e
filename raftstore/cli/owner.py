"""Sends a request that only the owner of a session can answer to that node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from raftstore.cli.output import print_progress
from raftstore.cli.target import Target
from raftstore.client import Client, Forbidden
from raftstore.config import NodeConfig
from raftstore.manage.views import NOT_IN_FILE, Unanswered

T = TypeVar("T")


def ask_owner(
    target: Target, session_id: str, work: Callable[[Client], Awaitable[T]], *, avoid: str | None = None
) -> T:
    """Return what `work` does with a client of the session's owner, or of the node that --node names.

    The owner is looked up first, because a refusal by another node would stay in the audit trail. The answer may be
    old, which does no harm: the cluster checks owner and version when it applies an operation.

    If the owner cannot be asked, any other node gets the request, so that the command ends with the cluster's refusal.
    The same holds if the owner is the node `avoid`, to which a session should move.
    """
    if target.node_id is not None:
        return target.ask(work)

    async def run() -> T:
        async with target.connect() as client:
            found = await client.explain(session_id)
            owner = found.get("owner")
            if owner not in (None, found.get("node"), avoid):
                with suppress(Forbidden):  # A gateway's certificate is good at one node only. Nothing has happened.
                    if node := await _if_it_answers(target, str(owner)):
                        async with target.client(node) as at_owner:
                            return await work(at_owner)
            return await work(client)

    return asyncio.run(run())


async def _if_it_answers(target: Target, owner: str) -> NodeConfig | None:
    """Return the owner's table in cluster.conf. If it cannot be asked from here, say why and return None."""
    node = target.config.node(owner) if owner in target.config.node_ids else None
    status = Unanswered(NOT_IN_FILE) if node is None else await target.status_of(node)
    if not isinstance(status, Unanswered):
        return node
    advice = "" if target.config.is_sticky else f" If it is gone, type: raftstore failover --from {owner}"
    print_progress(f"The owner {owner} does not answer ({status.reason}).{advice}")
    return None
