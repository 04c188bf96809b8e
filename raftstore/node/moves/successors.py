"""Chooses the nodes that receive the sessions of a stopping or lost node."""

from collections.abc import Callable, Container
from functools import lru_cache

from raftstore.node.serving.serving_node import ServingNode
from raftstore.ownership import TERMINATED
from raftstore.ownership.gateway_reports import Fitness, GatewayReport
from raftstore.routing import Placement


def successors(runtime: ServingNode, without: str = "", well_for_ms: int | None = None) -> Placement:
    """Return the nodes that get the sessions of a stopping or lost node. All nodes agree, unless one is lagging.

    These are the nodes that can currently accept sessions, with their weights. If all weights are 0, the shares are
    equal. If there are gateways among them, only the healthiest count. With `well_for_ms`, only gateways that have been
    healthy for that long count, so the result may be empty.
    """
    if well_for_ms is not None:
        return fittest(
            runtime, (without,), lambda report: 0 < report.well_since_ms <= runtime.machine.clock_ms - well_for_ms
        )
    return fittest(runtime, (without,), lambda report: True)


def fittest(runtime: ServingNode, without: Container[str], counts: Callable[[GatewayReport], bool]) -> Placement:
    """Return the healthiest of the nodes that can be given sessions now, and whose reports count.

    Only the report of a node's current process is meaningful. A node without one ranks last.
    """
    machine = runtime.machine
    members = () if machine.cluster_map is None else machine.cluster_map.members
    by_fitness: dict[Fitness, dict[str, int]] = {}
    for member in members:
        if member.node_id not in without and runtime.is_node_live(member.node_id):
            report = GatewayReport.read(machine.table, member.node_id)
            if not report.is_from(machine.nodes[member.node_id].incarnation):
                report = GatewayReport()
            if counts(report):
                by_fitness.setdefault(report.fitness, {})[member.node_id] = member.weight
    best = by_fitness[max(by_fitness)] if by_fitness else {}
    weights = {node_id: weight for node_id, weight in best.items() if weight} or dict.fromkeys(best, 1)
    return placement_of(tuple(weights.items()))


def successor_rule(runtime: ServingNode, placement: Placement) -> Callable[[str], str | None]:
    """Return a function that gives each session's successor. With an anchor it is the same for all (`Steering`)."""
    anchor = runtime.gateway.steering.anchor
    if anchor is None:
        return placement.preferred_node
    owner = owner_of(runtime, anchor)
    successor = owner if owner in placement.weights else placement.preferred_node(anchor)
    return lambda session_id: successor


def owner_of(runtime: ServingNode, session_id: str) -> str | None:
    """Return who owns a session, or None if there is none or it has ended."""
    record = runtime.machine.sessions.get(session_id)
    return None if record is None or record.state == TERMINATED else record.owner


@lru_cache(maxsize=8)
def placement_of(weights: tuple[tuple[str, int], ...]) -> Placement:
    """Return the placement for nodes with these weights."""
    return Placement(dict(weights))
