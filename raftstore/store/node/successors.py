"""Chooses the nodes that get the sessions of one that stops or is gone."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING

from raftstore.routing import Placement
from raftstore.store.ownership import TERMINATED, StateMachine
from raftstore.store.ownership.gateway_reports import GatewayReport

if TYPE_CHECKING:
    from raftstore.store.node.runtime import Runtime


def successors(node: Runtime, without: str = "", well_for_ms: int | None = None) -> Placement:
    """Return who gets the sessions of a node that stops or is gone. All nodes find the same, unless one lags behind.

    These are the nodes that can be given sessions now, with their weights. If all weights are 0, the shares are equal.
    If there are gateways among them that report themselves well, only those count. With `well_for_ms` there must be
    some that have been well for so long, or nobody is returned.
    """
    cluster_map = node.machine.cluster_map
    members = () if cluster_map is None else cluster_map.members
    able = {m.node_id: m.weight for m in members if m.node_id != without and node.is_node_live(m.node_id)}
    well = {node_id: weight for node_id, weight in able.items() if _is_well(node.machine, node_id, well_for_ms or 0)}
    if well or well_for_ms is not None:
        able = well
    weights = {node_id: weight for node_id, weight in able.items() if weight} or dict.fromkeys(able, 1)
    return placement_of(tuple(weights.items()))


def successor_rule(node: Runtime, placement: Placement) -> Callable[[str], str | None]:
    """Return what tells the successor of each session. With an anchor it is the same for all (`Steering`)."""
    anchor = node.gateway.steering.anchor
    if anchor is None:
        return placement.preferred_node
    owner = owner_of(node, anchor)
    successor = owner if owner in placement.weights else placement.preferred_node(anchor)
    return lambda session_id: successor


def owner_of(node: Runtime, session_id: str) -> str | None:
    """Return who owns a session, or None if there is none or it has ended."""
    record = node.machine.sessions.get(session_id)
    return None if record is None or record.state == TERMINATED else record.owner


def _is_well(machine: StateMachine, node_id: str, for_ms: int) -> bool:
    """Return whether the present process of that node is a gateway that has been well for so long."""
    report = GatewayReport.read(machine.table, node_id)
    return report.is_from(machine.nodes[node_id].incarnation) and 0 < report.well_since_ms <= machine.clock_ms - for_ms


@lru_cache(maxsize=8)
def placement_of(weights: tuple[tuple[str, int], ...]) -> Placement:
    """Return the placement for nodes with these weights."""
    return Placement(dict(weights))
