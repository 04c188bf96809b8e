"""Moves a session to another node.

Its owner freezes it and then transfers it to the other node. Each step is a committed transition of its own. So the
session is in a well-defined state if anything interrupts the procedure. A frozen session becomes usable again
at its owner after `freeze_timeout_ms`. A transferred one belongs to its new owner.

The new owner's program resumes the session. One without `on_assigned` never hears of it, so a client that arrives at a
third node would be locked out until the freeze times out. The node therefore resumes such an *unclaimed* session itself
when it has to move on. It does not do so earlier, because the program may still call `resume`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstore import ops
from raftstore.errors import Rejected
from raftstore.store.core.proposals import Request, Requests
from raftstore.store.node.session_lists import living
from raftstore.store.ownership import SessionRecord, to_session
from raftstore.types import Session

if TYPE_CHECKING:
    from raftstore.store.node.runtime import Runtime


async def migrate(
    node: Runtime, requests: Requests, session_id: str, version: int, to: str, reason: str, timeout_ms: int | None
) -> Session:
    """Move a session to node `to`, which must resume it. Returns the session as the transfer left it.

    `requests` knows who wants this.

    If the cluster refuses the transfer, the session is thawed and the refusal is raised. The session stays with this
    node then, but the node has stopped acting for it, so the client must reattach.

    Unavailable can only come before the freeze, so it means that nothing has happened. After that an interruption
    raises OutcomeUnknown.
    """
    freeze = requests.make(ops.freeze, (session_id, version, reason, to), timeout_ms)
    return await move(node, requests, freeze, is_own_version=reason == "DRAIN")


async def move(node: Runtime, requests: Requests, freeze: Request, *, is_own_version: bool) -> Session:
    """Do what `migrate` does, beginning with this freeze. `is_own_version` says that no caller has named a version."""
    freeze.is_own_version = is_own_version
    frozen = await node.give_up(freeze)
    step = (freeze.session_id, frozen.record.state_version)
    timeout_ms = freeze.timeout_ms
    try:
        moved = await node.execute(requests.make(ops.transfer, step, timeout_ms), begun=True)
    except Rejected as refusal:
        thawed = await node.execute(requests.make(ops.thaw, step, timeout_ms), begun=True)
        stays = Rejected(refusal.reason, to_session(thawed.record), detail=refusal.detail)
        node.add_owner_address(stays)
        raise stays from None
    return to_session(moved.record)


def unclaimed_session(node: Runtime, session_id: str) -> SessionRecord | None:
    """Return the session if it was moved here, is still frozen, and no `on_assigned` is there to resume it."""
    record = living(node, session_id, node.node_id)
    return record if record is not None and record.transferred and not node.dispatcher.on_assigned else None


async def resume_unclaimed(node: Runtime, requests: Requests, session_id: str) -> None:
    """Resume the session without a binding if it is unclaimed, so that it can move on. Nobody acts for it."""
    if record := unclaimed_session(node, session_id):
        await node.execute(requests.make(ops.resume, (session_id, record.state_version, None)))
