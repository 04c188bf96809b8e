"""Checks that the conntrack table has room, on a machine whose rules depend on it."""

from collections.abc import Iterator, Sequence

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.config.tables import FLOATING
from raftstore.doctor.report import Check, Verdict
from raftstore.members import WITNESS
from raftstore.system import conntrack
from raftstore.system.firewall.listing import list_firewall

NAME = "conntrack"
SHOWN_BY = "the gateway's conntrack check"  # Only a WireGuard gateway has one.


def check_conntrack(config: ClusterConfig, own: Sequence[NodeConfig]) -> Iterator[Check]:
    """Report nothing unless the table is nearly full."""
    usage = conntrack.read_usage()
    if usage is None or usage.share < conntrack.NEARLY_FULL_SHARE:
        return
    owner = next((node for node in own if node.role != WITNESS), None)
    settings = None if owner is None else config.wireguard
    if not (settings and settings.masquerade) and not list_firewall().may_track_connections():
        return
    remedy = f"To raise the limit, {conntrack.how_to_raise(usage.limit)}."
    if owner is not None:
        is_floating = settings is not None and settings.mode == FLOATING
        move = conntrack.how_to_move(owner.id, is_floating=is_floating)
        remedy += f" To move the clients, if `raftstore status` shows that another gateway is healthy, {move}."
    is_full = usage.share >= conntrack.FULL_SHARE
    verdict = Verdict.PROBLEM if is_full else Verdict.WARNING
    yield Check(NAME, verdict, conntrack.about_table(usage.limit, is_full=is_full), remedy)
