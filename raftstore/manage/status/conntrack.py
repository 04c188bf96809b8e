"""What `raftstore status` says about gateways whose conntrack table is full.

Such a gateway accepts no new connection, so it may not answer. The other nodes know of it from its report.
"""

from collections.abc import Iterator

from raftstore.config.tables import FLOATING
from raftstore.manage.views import SERVES, Views, answers, rows
from raftstore.system import conntrack


def with_full_table(views: Views) -> set[str]:
    """Return those gateways."""
    return {name for status in answers(views).values() for name in status["conntrack_full"]}


def about_full_owners(views: Views) -> Iterator[str]:
    """Yield a sentence for each of them that has clients."""
    full = with_full_table(views)
    statuses = answers(views)
    healthy = {name for name, status in statuses.items() if status.get("fitness") == "healthy"} - full
    targets = [row.node for row in rows(views) if row.state == SERVES and row.node in healthy]
    is_floating = any(status.get("mode") == FLOATING for status in statuses.values())
    for row in rows(views):
        if row.node in full and row.sessions:
            sentence = _about(row.node, "new connections of its clients are dropped")
            if targets:
                move = conntrack.how_to_move(row.node, is_floating=is_floating, to=targets[0])
                sentence += f". Nothing moves by itself, because the next table may fill too. To move them, {move}"
            yield sentence


def about_full_standbys(views: Views) -> Iterator[str]:
    """Yield a sentence for each of the others."""
    full = with_full_table(views)
    for row in rows(views):
        if row.node in full and row.sessions is None:
            yield _about(row.node, "it drops new connections of any clients that it has")
        elif row.node in full and not row.sessions:
            yield _about(row.node, "it would drop new connections after a takeover")


def _about(node_id: str, effect: str) -> str:
    return f"The conntrack table of {node_id} is full, so {effect}. On that machine, {conntrack.RAISE_LIMIT}"
