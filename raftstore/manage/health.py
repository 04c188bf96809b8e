"""Judges a whole cluster, for `raftstore status` and the page.

The *verdict* is the worst thing that is wrong, with the command that helps. The *remarks* say what else deserves
attention.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from enum import IntEnum
from typing import NamedTuple

from raftstore.config import ClusterConfig
from raftstore.manage.cluster import Cluster
from raftstore.manage.split_brain import about_split_brain, ask_and_confirm
from raftstore.manage.views import (
    DRAINING,
    GONE,
    NO_ANSWER,
    NO_MEMBER,
    NOT_IN_FILE,
    NOT_STARTED,
    SERVES,
    Row,
    Unanswered,
    View,
    Views,
    answers,
    best_of,
    is_sticky,
    member_ids,
    rows,
    why_not_serving,
)
from raftstore.status import Status
from raftstore.system.durations import format_duration
from raftstore.system.wording import counted, sessions_wait

ORDINARY = {"SNAPSHOT_INSTALLED", "AUDIT_GAP"}  # Every node that starts with an empty directory reports these events.
CROWD = 0.7  # `raftstore status` warns when living sessions take more than this part of sessions.sessions_max
CERTIFICATE_SOON_MS = 30 * 86_400_000  # how long before its end `raftstore status` speaks of a certificate
UNRELEASED_SHOWN = 3  # sessions that a node could not give up, for each node


class Condition(IntEnum):
    """How a cluster is. The values are the exit statuses of `raftstore status`, and do not rank the conditions."""

    OK = 0
    """All nodes serve."""
    ERROR = 1
    """No node answers, two nodes have different histories, or there are two clusters or holders of the virtual IP."""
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


class Health(NamedTuple):
    """How a cluster is at one moment."""

    verdict: Verdict
    """The worst thing that is wrong, and what helps."""
    remarks: list[str]
    """What else deserves attention, in sentences."""
    rows: list[Row]
    """One row for each node."""
    views: dict[str, Status | Unanswered]
    """What each node has answered, by its id."""


async def check_health(cluster: Cluster) -> Health:
    """Ask all nodes at once, and judge the cluster by their answers.

    This needs no leader, and a cluster in trouble raises no error: `verdict.condition` tells. Nodes that cannot be
    reached from here are described as the others see them.
    """
    views = await ask_and_confirm(cluster)
    return Health(verdict(views, cluster.config), remarks(views), rows(views), views)


def verdict(views: Views, config: ClusterConfig | None = None) -> Verdict:
    """Say what is wrong and what to type. If several things are wrong, this is about the worst.

    `views` are those of `ask_and_confirm`. `config` tells that there are gateways even if none of them answers.
    """
    if split_brain := about_split_brain(views):
        return Verdict(Condition.ERROR, split_brain)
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
        has_gateways = bool(config and config.wireguard) or any("clients" in status for status in answered.values())
        effect = "the VPN is down and the cluster" if has_gateways else "the cluster"
        sentence = f"No node has a majority, so {effect} refuses all changes. {_way_to_majority(views)}"
        return Verdict(Condition.NO_QUORUM, sentence)
    if waiting := _at_removed_nodes(views):
        return waiting[0]
    if disagreement := _different_modes(answered):
        return disagreement
    if troubled:
        worst = max(troubled, key=lambda row: (row.state == GONE, row.sessions or 0))
        if not worst.sessions and _may_be_shut_out(worst, answered):
            sentence = f"{worst.node} is away, and a certificate of its name is revoked. If it has no newer one, type"
            return Verdict(Condition.DEGRADED, sentence, f"raftstore cert renew {worst.node}")
        if not worst.sessions and worst.node in _not_rejoined(views):
            return Verdict(Condition.DEGRADED, _about_former_node(worst.node))
        return _about_node(worst, views[worst.node])
    for name, status in answered.items():
        if status.get("warnings"):
            return Verdict(Condition.DEGRADED, f"The nodes serve, but packets may not pass. Mend what {name} warns of")
    for name, status in answered.items():
        has_gateway = "clients" in status  # It binds its clients again by itself, or has thrown them out on purpose.
        if not has_gateway and (unserved := _about_unserved(name, status)):
            return Verdict(Condition.DEGRADED, unserved)
    return Verdict(Condition.OK, "The cluster serves")


def _way_to_majority(views: Views) -> str:
    """Say how many more nodes are enough, and which. Neither a learner helps, nor a node that has lost its disk."""
    statuses = answers(views)
    best = best_of(views)
    assert best is not None
    voters = best.get("voters") or member_ids(views)
    linked = {peer["node"] for status in statuses.values() for peer in status.get("peers", []) if peer["connected"]}
    absent = [
        name for name in dict.fromkeys((*member_ids(views), *voters)) if name not in statuses and name not in linked
    ]
    absent += [name for name, status in statuses.items() if status.get("stopped")]
    able = [name for name in voters if name in absent]
    emptied = [name for name, status in statuses.items() if status["role"] in ("new", "learner")]
    lacking = len(voters) // 2 + 1 - len(set(voters) - {*absent, *emptied})
    if lacking > len(able):
        return 'Too few nodes still have their data. See "The majority is lost" in the manual'
    if lacking == 1:
        return f"One more node is enough: start {' or '.join(able)} again"
    if lacking > 1:
        return f"{lacking} more nodes are enough: start {lacking} of {', '.join(able)} again"
    if former := _not_rejoined(views):  # A restored cluster waits for all of its nodes.
        return f"Start {' and '.join(former)}, each with an empty data directory"
    return f"Start {' and '.join(absent)} again" if absent else "Look at the network between the nodes"


def _not_rejoined(views: Views) -> list[str]:
    """The members that do not answer, and have not been in the cluster since it was restored."""
    best = best_of(views)
    return [] if best is None else [name for name in best.get("not_rejoined", []) if name not in answers(views)]


def _about_former_node(name: str) -> str:
    return f"{name} has been away since the cluster was restored. Start it with an empty data directory"


def _about_unserved(name: str, status: Status) -> str:
    """Say that sessions are bound at this node while nobody acts for them, or return an empty text."""
    count = status.get("sessions_unserved", 0)
    if not count:
        return ""
    what = f"{name} does not act for {counted(count, 'session')} that {'is' if count == 1 else 'are'} bound there"
    return f"{what}. Its program or the clients have to attach again, as after an outage"


def _at_removed_nodes(views: Views) -> list[Verdict]:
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


def remarks(views: Views) -> list[str]:
    """Return all remarks that the verdict does not make already."""
    members = member_ids(views)
    statuses = answers(views).values()
    worst = verdict(views)
    notes = []
    for name, view in views.items():
        notes.append(_about_service(name, view, is_member=name in members))
        if not isinstance(view, Unanswered):
            notes += _remarks_on_node(name, view)
    if not any(status["quorum"] for status in statuses):  # All nodes would say the same, so one of them says it.
        notes.append(_first(statuses, lambda status: status.get("not_ready")))
    notes.append(_first(statuses, _about_capacity))  # All nodes know of the same sessions.
    notes.append(_first(statuses, _about_former_gateways))
    notes += [str(removed) for removed in _at_removed_nodes(views) if removed != worst]
    notes += [f"{_about_former_node(name)}." for name in _not_rejoined(views)]
    notes += _about_revoked(answers(views))
    notes += _about_holders(answers(views))
    notes += _about_levels(views, members)
    return [note for note in notes if note and note.rstrip(".") != worst.sentence]


def _first(statuses: Iterable[Status], remark: Callable[[Status], str | None]) -> str:
    """The first remark that is not empty, or an empty text."""
    return next(filter(None, map(remark, statuses)), "")


def _about_service(name: str, view: View, *, is_member: bool) -> str:
    """Why a node does not serve, unless the only reason is that it has no majority."""
    if not is_member:
        return f"{name} does not belong to the cluster. Delete its [[node]] table, or use `raftstore member add`."
    if view == Unanswered(NOT_IN_FILE):
        return f"{name} belongs to the cluster, but {NOT_IN_FILE}. Add one."
    if isinstance(view, Unanswered) or view["quorum"] or view["stopped"]:
        return why_not_serving(name, view)
    return ""


def _remarks_on_node(name: str, status: Status) -> Iterator[str]:
    """What a node says about itself that deserves attention although it serves."""
    kinds = sorted({str(event.get("kind")) for event in status.get("security_events", [])} - ORDINARY)
    if kinds:
        yield f"{name} reports security events: {', '.join(kinds)}. Its log says more."
    for warning in (*status.get("warnings", []), *status.get("revoked_problems", [])):
        yield f"{name} warns: {warning}"
    if unserved := _about_unserved(name, status):
        yield f"{unserved}."
    for kept in status.get("unreleased", [])[:UNRELEASED_SHOWN]:
        yield f"{name} keeps session {kept['session_id']}, because its gateway did not release it: {kept['problem']}"
    refused = [(client, known["problem"]) for client, known in status.get("clients", {}).items() if "problem" in known]
    for session_id, problem in refused[:UNRELEASED_SHOWN]:
        yield f"{name} cannot serve session {session_id}: {problem}"
    end_ms = status.get("certificate_end_ms")
    if end_ms and end_ms < time.time() * 1_000 + CERTIFICATE_SOON_MS:
        end = f"{datetime.fromtimestamp(end_ms / 1_000, UTC):%Y-%m-%d}"
        yield f"The certificate of {name} is valid until {end}. Renew it: raftstore cert renew {name}."
    drain = status.get("drain")
    if drain and "empty_in_ms" in drain:  # The sessions of a sticky node cannot move.
        empty_in = format_duration(drain["empty_in_ms"])
        yield f"{name} is draining: {counted(drain['remaining'], 'session')} left, empty in {empty_in} at the latest"


def _about_former_gateways(status: Status) -> str:
    """Say for which gateways new clients wait. They have no gate, so only people can know that they have stopped."""
    if not status.get("waits_for"):
        return ""
    name = status["waits_for"][0]
    advice = f"If {name} serves nobody any more, type `raftstore failover --from {name}`"
    return f"New clients wait until {name} has released its own, because it has no gate. {advice}."


def _about_revoked(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Say whom the nodes refuse. Each has its own file, so one may lack a name. An older release does not tell."""
    nodes_by_names: dict[str, list[str]] = {}
    for name, status in statuses.items():
        if "revoked" in status:
            nodes_by_names.setdefault(_refused_by(status), []).append(name)
    if any(nodes_by_names):
        for names, nodes in nodes_by_names.items():
            yield f"Revoked at {', '.join(nodes)}: {names or 'nobody'}."


def _refused_by(status: Status) -> str:
    """The names that a node refuses, with their sources if it tells them."""
    sources = {"cluster map": status.get("revoked_by_cluster"), "file": status.get("revoked_by_file")}
    told = [f"{', '.join(names)} ({source})" for source, names in sources.items() if names]
    return "; ".join(told) or ", ".join(status["revoked"])


def _about_holders(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Say where the virtual IP is in the mode "floating". A gateway that cannot announce it is not ready."""
    for name, status in statuses.items():
        state = status["address"]["state"] if "address" in status else None
        if state == "announced":
            yield f"{name} holds the virtual IP."
        elif state == "announcing":
            yield f"{name} is announcing the virtual IP. It serves clients when that has succeeded."


def _about_levels(views: Views, members: list[str]) -> Iterator[str]:
    """What to type when all nodes run a release that speaks a higher protocol level.

    Each sticky node is a cluster of its own, and has its own level.
    """
    statuses = answers(views)
    best = best_of(views)
    if best is not None and is_sticky(best):
        for name, status in statuses.items():
            level = status.get("level", 0)
            speaks = status.get("level_max", 0)
            if 0 < level < speaks:
                yield (
                    f"{name} runs a release that speaks protocol level {speaks}, and uses level {level}. When it will "
                    f"not go back to the release before, type `raftstore config set level {speaks} --node {name}`."
                )
        return
    if not statuses.keys() >= set(members):
        return  # Nobody knows which release a silent node runs.
    level = min(statuses[name].get("level", 0) for name in members)
    speaks = min(statuses[name].get("level_max", 0) for name in members)
    if 0 < level < speaks:
        yield (
            f"All nodes run a release that speaks protocol level {speaks}, and the cluster uses level {level}. When no "
            f"node will go back to the release before, type `raftstore config set level {speaks}`."
        )


def _about_capacity(status: Status) -> str:
    """Warn long before there are so many sessions that the cluster refuses new ones."""
    living = status.get("sessions_total", 0) - status.get("sessions_ended", 0)
    most = status.get("sessions_max", 0)
    if living <= CROWD * most:
        return ""
    return (
        f"There are {living} living sessions, and sessions.sessions_max is {most}. The cluster refuses new sessions "
        "when it is reached. Raise it in time: raftstore config set sessions.sessions_max NUMBER."
    )
