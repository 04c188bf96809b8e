"""The *remarks* of `raftstore status` and the page: what deserves attention besides the verdict."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice

from raftstore.manage.status.audit_space import about_audit_space
from raftstore.manage.status.conntrack import about_full_owners, about_full_standbys
from raftstore.manage.status.events import about_events
from raftstore.manage.status.gateways import about_differences, remarks_on_machines
from raftstore.manage.status.levels import about_levels
from raftstore.manage.status.timing import remarks_on_timing
from raftstore.manage.status.traffic import about_traffic
from raftstore.manage.status.verdict import (
    STILL_STARTING,
    about_absent_since_restore,
    about_stranded_nodes,
    about_unserved,
    at_removed_nodes,
    due_certificates,
    duplicate_nodes,
    is_part_of_start,
    may_drop_packets,
    missing_standby,
    not_rejoined,
    verdict,
)
from raftstore.manage.status.workers import about_older_workers
from raftstore.manage.views import (
    NOT_IN_FILE,
    TimedOut,
    Unanswered,
    View,
    Views,
    answers,
    current_answers,
    is_current,
    member_ids,
    why_not_serving,
)
from raftstore.status import Status
from raftstore.system.durations import format_duration
from raftstore.system.wording import counted, listed
from raftstore.types import Reason

# `raftstore status` warns when live sessions take more than this part of sessions.sessions_max.
CAPACITY_WARNING_SHARE = 0.7
# The same for live and ended sessions together. A cluster that can forget ended sessions lets them fill only half of
# what live ones leave, so below the first share it stays below 0.85.
STORED_WARNING_SHARE = 0.9
UNRELEASED_SHOWN = 3  # the most sessions or problems listed for each node
DISPUTE = re.compile(r"the probe from \S+ to (?P<target>\S+) fails at the step [^:]+")  # the start of such a warning
MOVE_ADVICE = re.compile(r"; if clients are cut off, run `raftstore wireguard move [^`]*--to (?P<to>[^`]+)`$")


def remarks(views: Views) -> list[str]:
    """Return all remarks that the verdict does not already cover.

    Without a majority, only those remain that may explain its loss, or that have nothing to do with it.
    """
    members = member_ids(views)
    statuses = answers(views)
    has_majority = any(status["quorum"] for status in statuses.values())
    worst = verdict(views)
    notes = []
    for name, view in views.items():
        if has_majority or not isinstance(view, TimedOut):  # Otherwise the verdict names that node.
            notes.append(_about_service(name, view, is_member=name in members))
        if has_majority and not isinstance(view, Unanswered):
            notes += _remarks_on_node(name, view)
    notes += [f"{sentence}." for sentence in about_stranded_nodes(views)]
    notes += _about_faults(views, members, worst.sentence, has_majority=has_majority)
    if has_majority:
        current = current_answers(views).values()
        notes.append(_first(current, _about_capacity))  # They all replicate the same sessions.
        notes.append(_first(current, _about_awaited_gateways))
    else:  # All nodes would say the same, so use the first.
        notes.append(_first(statuses.values(), lambda status: _about_missing_majority(status, statuses)))
    lesser = (*duplicate_nodes(views), *at_removed_nodes(views), *due_certificates(views))
    notes += [str(problem) for problem in lesser if problem.sentence != worst.sentence]
    notes += [str(problem) for problem in missing_standby(views) if problem.command != worst.command]
    notes += [f"{about_absent_since_restore(name)}." for name in not_rejoined(views)]
    notes += [f"{difference}." for difference in about_differences(statuses)]
    notes += [note for note in remarks_on_machines(statuses) if not _repeats_verdict(note, worst.sentence)]
    notes += [f"{sentence}." for sentence in (*about_full_owners(views), *about_full_standbys(views))]
    if (audit_space := about_audit_space(views)) and audit_space != worst.sentence:
        notes.append(f"{audit_space}.")
    notes += remarks_on_timing(statuses)
    notes += _about_revoked(statuses)
    if has_majority:
        notes += _about_holders(statuses)
        if traffic := about_traffic(views):
            notes.append(f"{traffic}.")
        notes += about_levels(views)
    for name, status in statuses.items():
        notes += about_events(name, status)
    return [note for note in notes if note and note.rstrip(".") != worst.sentence]


def _about_missing_majority(status: Status, statuses: Mapping[str, Status]) -> str:
    """Report why this node is not ready, unless it only lacks the nodes that the verdict names."""
    reason = status["not_ready"] or ""
    lost = {peer["node"] for peer in status["peers"] if not peer["connected"]}
    is_explained = reason.startswith(Reason.NO_QUORUM) and lost and lost.isdisjoint(statuses)
    return "" if is_explained else reason


def _repeats_verdict(note: str, verdict_text: str) -> bool:
    """Whether a remark of the form "At NODE: TEXT" is about one node, and the verdict says the same about it."""
    place, _, text = note.removeprefix("At ").partition(": ")
    return place in verdict_text.split() and verdict_text.endswith(text.rstrip("."))


def _first(statuses: Iterable[Status], remark: Callable[[Status], str | None]) -> str:
    """The first nonempty remark, or an empty string."""
    return next(filter(None, map(remark, statuses)), "")


def _about_service(name: str, view: View, *, is_member: bool) -> str:
    """Report a node that is not a member, does not answer, or has stopped."""
    if not is_member:
        return f"{name} does not belong to the cluster. Delete its [[node]] table, or use `raftstore member add`."
    if view == Unanswered(NOT_IN_FILE):
        return f"{name} belongs to the cluster, but {NOT_IN_FILE}. Add one."
    if isinstance(view, Unanswered) or view["stopped"]:
        return why_not_serving(name, view)
    return ""


def _about_faults(views: Views, members: list[str], verdict_text: str, *, has_majority: bool) -> Iterator[str]:
    """Yield each reason for not serving and each warning once, with all the nodes that report it.

    What the verdict already says about a node is left out. So are the gateways' warnings if there is no majority,
    because no packet passes then anyway.
    """
    refusing: dict[str, list[str]] = {}
    warning: dict[str, list[str]] = {}
    statuses = answers(views)
    for name, status in statuses.items():
        reason = None
        if name in members and status["quorum"] and not status["stopped"] and why_not_serving(name, status):
            reason = status["not_ready"]
            if not _is_in_verdict(str(reason), name, status, verdict_text):
                refusing.setdefault(str(reason), []).append(name)
        for text in (
            *(status.get("warnings", []) if has_majority else []),
            *status["revoked_problems"],
            *status["link_problems"],
        ):
            if text != reason and not DISPUTE.match(text) and not _is_in_verdict(text, name, status, verdict_text):
                warning.setdefault(_without_futile_move(text, statuses), []).append(name)
    for reporters, singular, plural in ((refusing, "cannot serve now", "cannot serve now"), (warning, "warns", "warn")):
        for text, names in reporters.items():
            yield f"{listed(names)} {singular if len(names) == 1 else plural}: {text}"
    if has_majority:
        yield from _about_disputes(statuses)


def _is_in_verdict(text: str, name: str, status: Status, verdict_text: str) -> bool:
    """Whether the verdict already reports this fault of this node. A warning may end with the gateway's fault."""
    if verdict_text == STILL_STARTING:
        return is_part_of_start(text)
    trouble = status.get("trouble")
    fault = trouble if trouble and text.endswith(trouble) else text
    return verdict_text.endswith(fault.rstrip(".")) and name in verdict_text.replace(",", "").split()


def _without_futile_move(warning: str, statuses: Mapping[str, Status]) -> str:
    """Remove the advice to move to a gateway that fails the probe too."""
    advice = MOVE_ADVICE.search(warning)
    return warning[: advice.start()] if advice and may_drop_packets(statuses.get(advice["to"])) else warning


def _remarks_on_node(name: str, status: Status) -> Iterator[str]:
    """What a node reports about itself that deserves attention even if it serves."""
    if is_current(status) and (unserved := about_unserved(name, status)):
        yield f"{unserved}."
    for kept in status["unreleased"][:UNRELEASED_SHOWN]:
        yield f"{name} keeps session {kept['session_id']}, because its program did not release it: {kept['problem']}"
    if is_current(status):
        yield from _about_refused_sessions(name, status)
    yield from about_older_workers(name, status)
    drain = status["drain"]
    if drain and "empty_in_ms" in drain:  # The sessions of a sticky node cannot move.
        empty_in = format_duration(drain["empty_in_ms"])
        yield f"{name} is draining: {counted(drain['remaining'], 'session')} left, empty in {empty_in} at the latest"


def _about_refused_sessions(name: str, status: Status) -> Iterator[str]:
    by_problem: dict[str, list[str]] = {}
    for session_id, client in status.get("clients", {}).items():
        if "problem" in client:
            by_problem.setdefault(client["problem"], []).append(session_id)
    for problem, ids in islice(by_problem.items(), UNRELEASED_SHOWN):
        more = f" and {len(ids) - UNRELEASED_SHOWN} more" if len(ids) > UNRELEASED_SHOWN else ""
        noun = "session" if len(ids) == 1 else "sessions"
        yield f"{name} cannot serve {noun} {', '.join(ids[:UNRELEASED_SHOWN])}{more}: {problem}"


def _about_disputes(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Yield a remark for each disputed probe.

    Both gateways warn of a disputed probe. Report it once, in the target's words, because it knows its firewall.

    If those words quote another warning of the target, refer to it. Omit even that reference if it has no advice to
    move, and the verdict can point to another warning of each gateway.
    """
    reporters: dict[str, list[str]] = {}
    wordings: dict[str, re.Match[str]] = {}
    for name, status in statuses.items():
        for dispute in filter(None, map(DISPUTE.match, status.get("warnings", []))):
            probe = dispute[0]
            reporters.setdefault(probe, []).append(name)
            if name == dispute["target"] or probe not in wordings:
                wordings[probe] = dispute
    for probe, names in reporters.items():
        text = _without_futile_move(wordings[probe].string, statuses)
        target = wordings[probe]["target"]
        warnings = statuses[target].get("warnings", []) if target in statuses else []
        if any(f"; at {target}, {warning}" in text for warning in warnings):
            advice = MOVE_ADVICE.search(text)
            if not advice and all(_has_own_warning(statuses[name]) for name in names):
                continue
            text = f"{probe}; see the warning for {target}{advice[0] if advice else ''}"
        yield f"{listed(names)} {'warns' if len(names) == 1 else 'warn'}: {text}"


def _has_own_warning(status: Status) -> bool:
    return any(not DISPUTE.match(warning) for warning in status.get("warnings", []))


def _about_awaited_gateways(status: Status) -> str:
    """Report the gateways that new clients wait for. They have no gate, so only an operator can know they stopped."""
    if not status.get("waits_for"):
        return ""
    name = status["waits_for"][0]
    advice = f"If {name} no longer serves any clients, run `raftstore failover --from {name}`"
    return f"New clients wait until {name} has released its own, because it has no gate. {advice}."


def _about_revoked(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Report which names the nodes reject. Each has its own file, so one may lack a name."""
    nodes_by_names: dict[str, list[str]] = {}
    for name, status in statuses.items():
        nodes_by_names.setdefault(_refused_by(status), []).append(name)
    if any(nodes_by_names):
        for names, nodes in nodes_by_names.items():
            yield f"Revoked at {', '.join(nodes)}: {names or 'none'}."


def _refused_by(status: Status) -> str:
    """The names that a node rejects, with their sources."""
    sources = {"cluster map": status["revoked_by_cluster"], "file": status["revoked_by_file"]}
    return "; ".join(f"{', '.join(names)} ({source})" for source, names in sources.items() if names)


def _about_holders(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Report where the virtual IP is in floating mode. A gateway that cannot announce it is not ready."""
    for name, status in statuses.items():
        state = status["address"]["state"] if "address" in status else None
        if state == "announced":
            yield f"{name} holds the virtual IP."
        elif state == "announcing":
            yield f"{name} is announcing the virtual IP. It will serve clients once that succeeds."
        home = status["address"]["home"] if "address" in status else None
        if home not in (None, name):
            yield (
                f"The virtual IP will move back to {home} once that gateway is healthy, unless {name} answers a "
                "client first."
            )


def _about_capacity(status: Status) -> str:
    """Warn well before the cluster reaches its session limit."""
    stored = status["sessions_total"]
    ended = status["sessions_ended"]
    most = status["sessions_max"]
    if stored - ended > CAPACITY_WARNING_SHARE * most:
        return (
            f"There are {stored - ended} live sessions, and sessions.sessions_max is {most}. The cluster refuses new "
            "sessions at that limit. Raise it soon: raftstore config set sessions.sessions_max NUMBER."
        )
    if stored > STORED_WARNING_SHARE * most:
        return (
            f"The cluster stores {stored} sessions, of which {ended} have ended but are not forgotten yet. It refuses "
            f"new sessions at sessions.sessions_max, which is {most}. Check whether a gateway without a gate is away "
            "or cannot release its clients, or raise the limit: raftstore config set sessions.sessions_max NUMBER."
        )
    return ""
