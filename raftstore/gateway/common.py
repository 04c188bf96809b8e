"""Puts together the parts that `Gateway` and `Hook` have in common."""

from __future__ import annotations

from typing import Protocol

from raftstore.gateway.deadline import GateChoice, GateDeadline
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.loops import Loops, Work
from raftstore.gateway.node_view import NodeView
from raftstore.gateway.report import OwnReport
from raftstore.gateway.sessions import Sessions
from raftstore.store.node.node import Node


class HealthChecks(Protocol):
    """What each kind of gateway judges by itself."""

    def why_data_path_fails(self) -> str | None:
        """Return why the data path cannot be set up or asked, or None."""

    def why_unhealthy(self) -> str | None:
        """Return why the other gateways should give this one no clients, or None."""


class CommonParts:
    """The parts of one gateway that do not depend on its kind. `Lifecycle` explains `empty` and `close`."""

    def __init__(self, node: Node, open_gate: GateChoice, *, empty: Work, close: Work) -> None:
        self.node = node
        self.view = NodeView(node)
        self.loops = Loops(node.node_id)
        self.sessions = Sessions(node, self.view)
        self.report = OwnReport(node, self.view)
        self.deadline = GateDeadline(node, self.view, self.report, open_gate)
        self.lifecycle = Lifecycle(node, self.loops, self.deadline, empty=empty, close=close)

    def is_reported(self) -> bool:
        """Return whether the others know if this gateway has a gate. They must before a client passes without one."""
        return self.report.is_known(has_gate=self.deadline.has_gate)

    async def publish_report(self, health: HealthChecks) -> None:
        """Tell the other nodes whether this gateway has a gate, and whether it is healthy, unless they know."""
        await self.report.publish(has_gate=self.deadline.has_gate, is_healthy=health.why_unhealthy() is None)

    def why_not_serving(self, health: HealthChecks) -> str | None:
        """Return why clients cannot be served here now, or None. Raises Unavailable if the node does not run."""
        is_known_as_healthy = self.report.is_known(has_gate=self.deadline.has_gate, is_healthy=True)
        if self.lifecycle.failure:
            return f"the gateway has given up: {self.lifecycle.failure}"
        for check in (health.why_data_path_fails, self.view.why_drained, health.why_unhealthy, self.deadline.why_shut):
            if why := check():
                return why
        if not is_known_as_healthy:
            return f"the others do not know yet that it is healthy{self.report.why_unpublished}"
        return None
