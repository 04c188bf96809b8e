"""How a gateway writes its report into the shared table, and why nobody else may.

`raftstore/store/ownership/gateway_reports.py` has the report itself, and `ungated.py` beside it what the cluster
concludes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from raftstore import ops
from raftstore.errors import InvalidArgument
from raftstore.store.ownership import Machine
from raftstore.store.ownership.gateway_reports import GATEWAYS, GatewayReport, is_report
from raftstore.store.ownership.ungated import UNGATED_LEVEL

if TYPE_CHECKING:
    from raftstore.store.node.node import Node
    from raftstore.store.node.runtime import Runtime

__all__ = ["GATEWAYS", "GatewayReport", "Reporter", "check_names"]


def check_names(machine: Machine, changes: Mapping[str, bytes | None]) -> None:
    """Raise InvalidArgument if a caller wants to write under GATEWAYS, or to delete the report of a gateway.

    A caller may delete an entry there that is no report, because earlier releases have accepted such names.
    """
    for name, value in changes.items():
        if not name.startswith(GATEWAYS):
            continue
        node_id = name.removeprefix(GATEWAYS)
        if value is not None:
            problem = f"names that begin with {GATEWAYS!r} are reserved for gateways; choose another one than {name!r}"
            raise InvalidArgument("changes", problem)
        if is_report(node_id, machine.table.entries.get(name, b""), machine.nodes):
            advice = f"when that node and its VPN have stopped, type `raftstore failover --from {node_id}`"
            raise InvalidArgument("changes", f"{name!r} is the report of a gateway; {advice}")


class _Mark(NamedTuple):
    """How far this node was at one moment."""

    lease_until_ns: int = 0
    steady_ms: int = 0  # the time of the last applied entry, counted as the fences of tombstones are


class Reporter:
    """Writes the report of this node's gateway. Only the gateway's event loop uses it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._mark = _Mark()
        self._clean_ms = 0  # No session that has ended before this time is in the data path any more.

    def lacks_gate(self) -> None:
        """Take note that the gateway has no gate. From now on `attach` lets clients in only while the others know."""
        self._node._runtime.lacks_gate = True

    def note_clean(self, until_ns: int) -> None:
        """Take note that the data path holds nothing that was lost before the lease `until_ns` was read.

        If that lease is later than the one of the mark, it was read after the mark was set. So all sessions that had
        ended by then are released. Every other tombstone has a fence that is not before the mark's time (`terminated`).
        """
        if until_ns > self._mark.lease_until_ns:
            self._clean_ms = max(self._clean_ms, self._mark.steady_ms)
            mark = self._node._call(_mark_now)
            if mark.lease_until_ns:
                self._mark = mark

    def released_ms(self, former: GatewayReport) -> int:
        """Return the value for the next report. It changes only when sessions have ended, so the table seldom does."""
        last_fence_ms = self._node._runtime.core.replica.last_fence_ms
        return max(former.released_ms, min(self._clean_ms, last_fence_ms + 1) if last_fence_ms else 0)

    async def write(self, report: GatewayReport) -> None:
        """Put the report into the shared table. Raises what `Node.change_table` raises."""
        node = self._node._for_upkeep()
        changes = [(GATEWAYS + node.node_id, report.encode())]
        await node._propose(node._opened(), node._requests.make(ops.change_table, (node.table().version, changes)))


def _mark_now(runtime: Runtime) -> _Mark:
    machine = runtime.machine
    steady_ms = machine.clock_ms - machine.jumped_ms if machine.level >= UNGATED_LEVEL else 0
    return _Mark(runtime.owned.lease_until_ns, steady_ms)
