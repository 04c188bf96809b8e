"""Refuses to take a client that a gateway without a gate may still be serving, and tells the operator what to do.

The machine enforces the rules of `raftstore/ownership/ungated.py`, but its refusal has only a reason. So a node
that can foresee the refusal gives it first, with the advice.
"""

from raftstore.core.proposals import Answer, Request
from raftstore.node.requests.admission import Admission
from raftstore.ownership import TERMINATED
from raftstore.ownership.records import SessionRecord
from raftstore.ownership.ungated import Hold, hold_of, ungated_nodes
from raftstore.types import Reason


def why_held(runtime: Admission, request: Request) -> Answer | None:
    """Return the refusal for an operation that `takes` a session, or None to let the machine decide.

    For an existing session, the answer does not depend on whether the owner's lease has expired, because it may expire
    before the operation reaches the log. The operation also expects a version, so it affects only the record seen here.
    """
    machine = runtime.machine
    if not ungated_nodes(machine):
        return None
    assert request.session_id is not None
    record = machine.sessions.get(request.session_id)
    if not _fits(request, record):
        return None  # The machine will reject it, unless this node is behind.
    hold = hold_of(machine, runtime.node_id, record, runtime.core.cluster_clock.now_ms())
    return None if hold is None else Answer(True, hold.reason, record, detail=advice(hold), owner=hold.node_id)


def _fits(request: Request, record: SessionRecord | None) -> bool:
    """Return whether the request is meant for the session as this node knows it."""
    if record is None or request.op.creates:
        return record is None and request.op.creates
    is_current: bool = record.state_version == request.field("expected_version")
    return is_current and (record.state == TERMINATED) == request.op.revives


def advice(hold: Hold) -> str:
    """Return a human-readable explanation of a hold."""
    if hold.reason is Reason.OWNER_STILL_LIVE:
        return f"{hold.node_id} has no gate, and the cluster does not know yet that it has released the client"
    return (
        f"{hold.node_id} has no lease, but its VPN may still be running, because it has no gate; stop that VPN, then "
        f"run `raftstore failover --from {hold.node_id}`"
    )
