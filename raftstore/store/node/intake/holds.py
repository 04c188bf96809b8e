"""Refuses to take a client that a gateway without a gate may still be serving, and tells the operator what to do.

`raftstore/store/ownership/ungated.py` defines the rules. At protocol level 1 the machine does not enforce them, so
every caller's request passes through here before it is proposed. From level 2 on the machine decides, and this module
adds the advice.
"""

from __future__ import annotations

from raftstore.store.core.proposals import Answer, Request
from raftstore.store.node.intake.admission import Admission
from raftstore.store.ownership import TERMINATED
from raftstore.store.ownership.ungated import Hold, hold_of, ungated_nodes
from raftstore.types import Reason


def why_held(node: Admission, request: Request) -> Answer | None:
    """Return the refusal for an operation that `takes` a session, or None to let the machine decide.

    For an existing session, the answer does not depend on whether the owner's lease has expired, because it may expire
    before the operation reaches the log. The operation also expects a version, so it affects only the record seen here.
    """
    machine = node.machine
    if not ungated_nodes(machine):
        return None
    assert request.session_id is not None
    record = machine.sessions.get(request.session_id)
    if request.op.creates:
        if record is not None:
            return None  # The machine will reject it.
    else:
        version = request.field("expected_version")
        if record is None or record.state_version < version:
            reason = Reason.SESSION_NOT_FOUND if record is None else Reason.VERSION_MISMATCH
            return Answer(True, reason, record, detail=f"{node.node_id} has not seen version {version} of the session")
        if record.state_version > version or (record.state == TERMINATED) != request.op.revives:
            return None  # The machine will reject it.
    hold = hold_of(machine, node.node_id, record, node.core.cluster_clock.now_ms())
    return None if hold is None else Answer(True, hold.reason, record, detail=advice(hold), owner=hold.node_id)


def advice(hold: Hold) -> str:
    """Return a human-readable explanation of a hold."""
    if hold.reason is Reason.OWNER_STILL_LIVE:
        return f"{hold.node_id} has no gate, and the cluster does not know yet that it has released the client"
    return (
        f"{hold.node_id} is gone, but its VPN may still be running, because it has no gate; stop that VPN, then run "
        f"`raftstore failover --from {hold.node_id}`"
    )
