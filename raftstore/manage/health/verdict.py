"""The verdict on a cluster: the worst thing that is wrong with it, and the command that helps."""

from __future__ import annotations

import time
from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

from raftstore.manage.views import (
    DRAINING,
    GONE,
    NO_ANSWER,
    NO_MEMBER,
    NOT_STARTED,
    SERVES,
    Row,
    Unanswered,
    View,
    Views,
    answers,
    best_of,
    is_sticky,
    rows,
    why_not_serving,
)
from raftstore.manage.wording import sessions_wait
from raftstore.status import Status
from raftstore.system.wording import counted


class Condition(IntEnum):
    """How a cluster is. The values are the exit statuses of `raftstore status`, and do not rank the conditions."""

    OK = 0
    """All nodes serve."""
    ERROR = 1
    """No node answers, or two nodes have different histories."""
    NO_QUORUM = 3
    """No node has a majority, so the cluster refuses all changes."""
    DEGRADED = 6
    """The cluster serves, but a node does not, a gateway warns, or sessions wait for a new owner or binding."""


class Verdict(NamedTuple):
    """The most important thing to know about a cluster. `str` makes one line of it."""

    condition: Condition
    """For programs."""
    sentence: str
    """For people."""
    command: str = ""
    """The command that helps, if there is one."""

    def __str__(self) -> str:
        return f"{self.sentence}: {self.command}" if self.command else f"{self.sentence}."


def verdict(views: Views) -> Verdict:
    """Say what is wrong and what to type. If several things are wrong, this is about the worst."""
    answered = answers(views)
    has_quorum = any(status["quorum"] for status in answered.values())
    expired = [name for name, view in views.items() if _certificate_has_expired(view)]
    if expired:
        without_quorum = Condition.NO_QUORUM if answered else Condition.ERROR
        condition = Condition.DEGRADED if has_quorum else without_quorum
        sentence = "Certificates have expired. Type this where ca.key is, and copy the new files to their nodes"
        return Verdict(condition, sentence, f"raftstore cert renew {' '.join(expired)}")
    if not answered:
        sentence = "No node answers. Start them. Embedded nodes answer if they were made with api=True"
        return Verdict(Condition.ERROR, sentence)
    if divergence := _divergence(views):
        return divergence
    if all(status["role"] == "new" for status in answered.values()):
        sentence = "The nodes belong to no cluster yet. When all of them run, type this once"
        return Verdict(Condition.NO_QUORUM, sentence, "raftstore bootstrap")
    troubled = [row for row in rows(views) if row.state not in (SERVES, NO_MEMBER, DRAINING)]
    if not has_quorum:
        silent = " and ".join(row.node for row in troubled if row.node not in answered)
        remedy = f"Start {silent} again" if silent else "Look at the network between the nodes"
        return Verdict(Condition.NO_QUORUM, f"No node has a majority, so the cluster refuses all changes. {remedy}")
    if waiting := at_removed_nodes(views):
        return waiting[0]
    if disagreement := _different_modes(answered):
        return disagreement
    if troubled:
        worst = max(troubled, key=lambda row: (row.state == GONE, row.sessions or 0))
        if not worst.sessions and _may_be_shut_out(worst, answered):
            sentence = f"{worst.node} is away, and a certificate of its name is revoked. If it has no newer one, type"
            return Verdict(Condition.DEGRADED, sentence, f"raftstore cert renew {worst.node}")
        return _about_node(worst, views[worst.node])
    for name, status in answered.items():
        if status.get("warnings"):
            return Verdict(Condition.DEGRADED, f"The nodes serve, but packets may not pass. Mend what {name} warns of")
    for name, status in answered.items():
        has_gateway = "clients" in status  # It binds its clients again by itself, or has thrown them out on purpose.
        if not has_gateway and (unserved := about_unserved(name, status)):
            return Verdict(Condition.DEGRADED, unserved)
    return Verdict(Condition.OK, "The cluster serves")


def about_unserved(name: str, status: Status) -> str:
    """Say that sessions are bound at this node while nobody acts for them, or return an empty text."""
    count = status.get("sessions_unserved", 0)
    if not count:
        return ""
    what = f"{name} does not act for {counted(count, 'session')} that {'is' if count == 1 else 'are'} bound there"
    return f"{what}. Its program or the clients have to attach again, as after an outage"


def at_removed_nodes(views: Views) -> list[Verdict]:
    """A verdict for each node that has left the cluster map and still owns sessions."""
    best = best_of(views)
    if best is None or not best["quorum"] or not best.get("members") or is_sticky(best):
        return []
    removed = [lease for lease in best["nodes"] if lease["node"] not in best["members"]]
    return [_needs_failover(lease["node"], "was removed", lease["sessions"]) for lease in removed if lease["sessions"]]


def _different_modes(statuses: Mapping[str, Status]) -> Verdict | None:
    """The verdict if the gateways do not agree on how clients reach them. Each one reads its own cluster.conf."""
    modes = {name: status["mode"] for name, status in statuses.items() if "mode" in status}
    if len(set(modes.values())) < 2:
        return None
    listed = ", ".join(f'{name} has "{mode}"' for name, mode in modes.items())
    return Verdict(Condition.DEGRADED, f"Clients may not be served until all gateways have the same mode, but {listed}")


def _may_be_shut_out(row: Row, statuses: Mapping[str, Status]) -> bool:
    """Whether a revocation may be why the others do not hear this node. The name stays listed after a renewal."""
    return row.state in (GONE, NO_ANSWER) and any(row.node in status.get("revoked", []) for status in statuses.values())


def _about_node(row: Row, view: View) -> Verdict:
    """The verdict on a cluster that serves, although this node does not."""
    start = f"raftstore run --node {row.node}"
    if row.state == NOT_STARTED:
        return Verdict(Condition.DEGRADED, f"{row.node} was added and never started. Type this on its machine", start)
    if row.state == NO_ANSWER:
        sentence = f"{row.node} does not answer. If it does not run, type this on its machine"
        return Verdict(Condition.DEGRADED, sentence, start)
    if row.state != GONE:
        why = why_not_serving(row.node, view) or f"{row.node} cannot serve now"
        return Verdict(Condition.DEGRADED, why.rstrip("."))
    if not row.sessions:
        return Verdict(Condition.DEGRADED, f"{row.node} is gone, and no session waits for it. Start it again")
    return _needs_failover(row.node, "is gone", row.sessions)


def _needs_failover(node_id: str, fate: str, sessions: int) -> Verdict:
    sentence = f"{node_id} {fate}; {sessions_wait(sessions)}"
    return Verdict(Condition.DEGRADED, sentence, f"raftstore failover --from {node_id}")


def _certificate_has_expired(view: View) -> bool:
    if isinstance(view, Unanswered):
        return view.certificate_expired
    end_ms = view.get("certificate_end_ms")
    return end_ms is not None and 0 < end_ms < time.time() * 1_000


def _divergence(views: Views) -> Verdict | None:
    """The verdict if the audit chains of two nodes differ at the same log index.

    Each sticky node has a log of its own, so their chains are not compared.
    """
    seen: dict[int, tuple[str, str]] = {}
    for name, status in answers(views).items():
        index = status.get("chain_index")
        head = status.get("chain_head")
        if index is None or head is None or is_sticky(status):
            continue
        first, first_head = seen.setdefault(index, (name, head))
        if head != first_head:
            remedy = 'See STATE_DIVERGENCE on the page "Troubleshooting" of the manual'
            sentence = f"{first} and {name} DIFFER at log index {index}. {remedy}"
            return Verdict(Condition.ERROR, sentence)
    return None
