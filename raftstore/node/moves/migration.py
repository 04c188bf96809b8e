"""Moves a session to another node.

The owner freezes the session and then transfers it to the other node. Each step is a separate committed transition, so
the session is in a well-defined state if anything interrupts the procedure. A frozen session becomes usable again on
its owner after `freeze_timeout_ms`. A transferred one belongs to its new owner.

The new owner's program resumes the session. A program without `on_assigned` is never notified of it, so a client that
arrives at a third node would be locked out until the freeze times out. The node therefore resumes such an *unclaimed*
session itself when the session has to move again. It does not do so earlier, because the program may still call
`resume`.
"""

from raftstore.core.proposals import Requests
from raftstore.errors import Rejected
from raftstore.node.requests.scans import living
from raftstore.node.serving.serving_node import ServingNode
from raftstore.ownership import SessionRecord, to_session
from raftstore.protocol import ops
from raftstore.types import Session


async def migrate(
    runtime: ServingNode,
    requests: Requests,
    session_id: str,
    version: int,
    to: str,
    reason: str,
    timeout_ms: int | None,
) -> Session:
    """Move a session to node `to`, which must resume it. Returns the session as the transfer left it.

    `requests` identifies the requester.

    If the cluster rejects the transfer, the session is thawed and the rejection is raised. The session then stays on
    this node, but the node has stopped acting for it, so the client must reattach.

    Unavailable can only be raised before the freeze, so it means that nothing has happened. After the freeze, an
    interruption raises OutcomeUnknown.
    """
    freeze = requests.make(ops.freeze, (session_id, version, reason, to), timeout_ms)
    freeze.is_own_version = reason == "DRAIN"
    frozen = await runtime.give_up(freeze)
    step = (session_id, frozen.record.state_version)
    try:
        moved = await runtime.execute(requests.make(ops.transfer, step, timeout_ms), begun=True)
    except Rejected as refusal:
        thawed = await runtime.execute(requests.make(ops.thaw, step, timeout_ms), begun=True)
        stays = Rejected(refusal.reason, to_session(thawed.record), detail=refusal.detail)
        runtime.add_owner_address(stays)
        raise stays from None
    return to_session(moved.record)


def unclaimed_session(runtime: ServingNode, session_id: str) -> SessionRecord | None:
    """Return the session if it was moved here, is still frozen, and there is no `on_assigned` to resume it."""
    record = living(runtime, session_id, runtime.node_id)
    return (
        record
        if record is not None and record.transferred and not runtime.application.resumes_every_arrival()
        else None
    )


async def resume_unclaimed(runtime: ServingNode, requests: Requests, session_id: str) -> bool:
    """Resume a session without a binding if it is unclaimed, so that it can move again. Returns whether it was."""
    if record := unclaimed_session(runtime, session_id):
        await runtime.execute(requests.make(ops.resume, (session_id, record.state_version, None)))
    return record is not None
