"""Tells the other nodes whether this gateway is healthy, and whether it has a gate.

The report is an entry of the shared table. `raftstore/store/node/gateway_reports.py` writes it.
"""

from __future__ import annotations

from raftstore.errors import RaftstoreError
from raftstore.gateway.node_view import NodeView
from raftstore.store.node.gateway_reports import GatewayReport, Reporter
from raftstore.store.node.node import Node

REPORT_TRIES = 5  # how often a gateway tries to report about itself before it does something else


class OwnReport:
    """What this gateway has to tell, and whether the others know it."""

    def __init__(self, node: Node, view: NodeView) -> None:
        self._node = node
        self._view = view
        self.reporter = Reporter(node)
        self._run = ""  # the incarnation of the node, as soon as this gateway has reported
        self._clients_sum = ""  # see `GatewayReport.clients`
        self.why_unpublished = ""  # why the last report did not reach the others, to be appended to a sentence

    def note_clean(self, until_ns: int, clients_sum: str) -> None:
        """Take note that a data path without a gate holds no client that was lost before this lease was read."""
        self.reporter.note_clean(until_ns)
        self._clients_sum = clients_sum

    def is_known(self, *, has_gate: bool, is_healthy: bool | None = None) -> bool:
        """Return whether the others know if this gateway has a gate, and with `is_healthy` also that.

        They forget it when an operator orders a failover. Raises Unavailable if the node does not run.
        """
        report = GatewayReport.read(self._node.table(), self._node.node_id)
        if report.run != self._run or report.has_gate != has_gate:
            return False
        return is_healthy is None or is_healthy == (report.well_since_ms > 0)

    async def publish(self, *, has_gate: bool, is_healthy: bool) -> None:
        """Write the report, unless the others know it."""
        now_ms = self._view.leases().cluster_time_ms
        self._run = self._view.incarnation
        for _ in range(REPORT_TRIES):
            former = GatewayReport.read(self._node.table(), self._node.node_id)
            since_ms = former.well_since_ms if self.is_known(has_gate=has_gate, is_healthy=True) else now_ms
            report = GatewayReport(self._run, since_ms if is_healthy else 0, has_gate)
            if not has_gate:
                report = report._replace(clients=self._clients_sum, released_ms=self.reporter.released_ms(former))
            if report == former:
                return
            try:
                await self.reporter.write(report)
            except RaftstoreError as problem:  # Another gateway may be faster.
                self.why_unpublished = f" ({problem})"
