"""Which clients a gateway without a gate may still serve, although its node does not act for their sessions.

When a lease expires, `owns()` turns false and the gate closes. That does not stop a VPN that has no gate. Such a
gateway declares this in its report before it serves any client. From then on no other node gets one of its sessions by
`failover` or `revive`, and none of its tombstones is forgotten, until the log holds one of these:

- **The node has released the session.** It has ended the session itself, which it does only after the release. Or its
  report says that it has released what others have ended (`GatewayReport.released_ms`).
- **The node has left,** which it does only with an empty data path.
- **An operator has ordered the takeover.** The order deletes the report, and asserts that the VPN has been stopped.

While such a gateway is lost, no session is created either. The cluster may have forgotten one of its sessions, for
example by a restore, and then there is no way to know which ids it serves.

The machine applies these rules, so no time passes between a check and its effect. It replays entries of protocol level
1 without them, because the nodes then checked what they proposed.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport, entries_without_gate, is_report
from raftstore.ownership.nodes import FORMER_CLUSTER
from raftstore.ownership.records import (
    TERMINATED,
    SessionRecord,
    acts_until_ms,
    is_lost,
)
from raftstore.types import Reason, Table

if TYPE_CHECKING:
    from raftstore.ownership.machine import StateMachine

UNGATED_LEVEL = 2  # For replay only: below this level, the machine did not apply these rules.


class Hold(NamedTuple):
    """Why a session cannot start at another node: this gateway without a gate may still serve its client."""

    node_id: str
    reason: Reason  # OWNER_STILL_LIVE while that node holds its lease, and OWNERSHIP_CONFLICT after that


class UngatedEntries:
    """The table entries that do not prove a gate. They are derived from the table, and are not replicated state."""

    def __init__(self) -> None:
        self._table = Table()
        self._found: Mapping[str, bytes] = {}

    def of(self, table: Table) -> Mapping[str, bytes]:
        """Return them by node id. This reads the table only once after each change of a report."""
        if table is not self._table:
            self._found = entries_without_gate(table)
            self._table = table
        return self._found

    def follow(self, previous: Table, table: Table, names: Iterable[str]) -> None:
        """Record that a change to these names produced a new table. The cache stays valid unless a report changed."""
        if previous is self._table and not any(name.startswith(GATEWAYS) for name in names):
            self._table = table


def may_serve(machine: StateMachine, node_id: str) -> bool:
    """Return whether the data path of that node may keep running without a lease. Only an operator can know better."""
    node = machine.nodes.get(node_id)  # None if an operator has removed it.
    if node is not None and node.left:
        return False
    return not GatewayReport.read(machine.table, node_id).has_gate


def ungated_nodes(machine: StateMachine) -> list[str]:
    """Return all nodes whose data paths may keep running without a lease."""
    found = machine.ungated.of(machine.table)
    if not found:  # Every replica asks for each new session, and usually there is none.
        return []
    return [n for n, entry in found.items() if is_report(n, entry, machine.nodes) and may_serve(machine, n)]


def hold_of(machine: StateMachine, actor: str, record: SessionRecord | None, now_ms: int) -> Hold | None:
    """Return what keeps the node `actor` from taking this session, or None. Without a record it would create one."""
    if record is None:
        for node_id in ungated_nodes(machine):
            if node_id != actor and is_lost(machine.nodes.get(node_id), now_ms):
                return Hold(node_id, Reason.OWNERSHIP_CONFLICT)
        return None
    if record.owner == actor or not is_held(machine, record):
        return None
    is_gone = is_lost(machine.nodes.get(record.owner), now_ms)
    return Hold(record.owner, Reason.OWNERSHIP_CONFLICT if is_gone else Reason.OWNER_STILL_LIVE)


def is_held(machine: StateMachine, record: SessionRecord) -> bool:
    """Return whether the last owner of the session has no gate, and may still serve the client."""
    return may_serve(machine, record.owner) and not (record.state == TERMINATED and _is_released(machine, record))


def _is_released(machine: StateMachine, ended: SessionRecord) -> bool:
    report = GatewayReport.read(machine.table, ended.owner)
    owner = machine.nodes.get(ended.owner)
    if 0 < ended.fence_until_ms < report.released_ms:
        return True
    if owner is None or owner.incarnation == FORMER_CLUSTER:
        return False
    if not ended.fence_until_ms:
        # The owner has ended it. But level 1 also sets no fence if cluster time has jumped far since the owner's lease.
        return acts_until_ms(owner) > machine.jumped_ms
    if ended.owner_inc == owner.incarnation and report.run and not report.is_from(owner.incarnation):
        # The process that had the session has never reported, so it is not a gateway. The report is from an earlier
        # one.
        return not is_lost(owner, machine.clock_ms)
    return False
