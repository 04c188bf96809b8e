"""What `raftstore status` reports about gateways besides fitness: differences, refused clients and machine checks."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from raftstore.status import Objection, Status
from raftstore.system.wording import counted

CLOCK_OFFSET_MAX_S = 2.0  # `raftstore status` reports two clocks that differ by more than this.

Statuses = Mapping[str, Status]


def about_differences(statuses: Statuses) -> Iterator[str]:
    """Yield a sentence for each setting on which the gateways must agree but do not.

    A gateway whose API is unreachable is known through the others.
    """
    values: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for node_id, status in statuses.items():
        mode = {"mode": f'"{status["mode"]}"'} if "mode" in status else {}
        for name, value in (status.get("settings", {}) | mode).items():
            values[name][node_id] = value
    reported = {name for status in statuses.values() for name in status.get("differs_in", [])}
    for name, by_node in values.items():
        if len(set(by_node.values())) > 1:
            found = ", ".join(f"{node_id} has {value}" for node_id, value in by_node.items())
        elif name in reported:
            found = "a gateway that does not answer here has a different one"
        else:
            continue
        what = "server.key (these are the public keys)" if name == "public_key" else name
        yield f"Clients may not be served until all gateways have the same {what}, but {found}"


def about_refused_clients(statuses: Statuses) -> Iterator[str]:
    """Yield a sentence for each gateway that owns clients it cannot serve, which no other gateway serves either."""
    for node_id, status in statuses.items():
        listed = sum("problem" in client for client in status.get("clients", {}).values())
        if count := status.get("client_counts", {}).get("refused", listed):
            yield f"{node_id} refuses {counted(count, 'client')} that no other gateway serves. Fix what it reports"


def about_machines(statuses: Statuses) -> Iterator[str]:
    """Yield a sentence for each node on whose machine `raftstore doctor` finds a problem."""
    for node_id, status in statuses.items():
        if problems := [found for found in status.get("doctor", []) if found["verdict"] == "problem"]:
            yield f"The machine of {node_id} has a problem: {_in_words(problems[0]).rstrip('.')}"


def remarks_on_machines(statuses: Statuses) -> Iterator[str]:
    """Yield everything that `raftstore doctor` would report on the gateways. Shared findings appear once."""
    nodes_by_text: defaultdict[str, list[str]] = defaultdict(list)
    for node_id, status in statuses.items():
        reported = [*status.get("warnings", []), status["not_ready"] or ""]
        for found in status.get("doctor", []):
            if not any(found["detail"] in text for text in reported):
                nodes_by_text[_in_words(found)].append(node_id)
        if "doctor" in status:
            for text in (*_about_connections(node_id, statuses), *_about_clocks(node_id, statuses)):
                nodes_by_text[text].append(node_id)
    for text, node_ids in nodes_by_text.items():
        yield f"At {', '.join(node_ids)}: {text}"


def _in_words(found: Objection) -> str:
    return f"{found['detail'].rstrip('.')}. {found['remedy']}".strip()


def _about_connections(node_id: str, statuses: Statuses) -> Iterator[str]:
    """Yield a remark for each missing connection of a node.

    Two nodes may both serve while they reach only a third. Nodes that do not serve get their own remarks.
    """
    for peer in statuses[node_id]["peers"]:
        other = peer["node"]
        if not peer["connected"] and other in statuses and statuses[other]["quorum"] and statuses[node_id]["quorum"]:
            yield f"there is no connection to {other}. Run `raftstore doctor` there."


def _about_clocks(node_id: str, statuses: Statuses) -> Iterator[str]:
    """Yield a remark if the node's wall clock differs from the others.

    The nodes answered at different times, so their clocks are compared through the cluster time.
    """
    origins_ms = {
        name: status["wall_ms"] - status["cluster_time_ms"]
        for name, status in statuses.items()
        if status["quorum"] and status["cluster_time_ms"] and status["strategy"] != "sticky"
    }
    for other, origin_ms in origins_ms.items():
        ahead_s = (origin_ms - origins_ms.get(node_id, origin_ms)) / 1_000
        if abs(ahead_s) > CLOCK_OFFSET_MAX_S:
            yield f"the clock of {other} is {abs(ahead_s):.0f} s {'ahead' if ahead_s > 0 else 'behind'}. Enable NTP."
