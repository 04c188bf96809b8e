"""Determines who owned a session at a given time, if the hash chain supports it and no node contradicts it.

Each trail is searched and verified separately. The most complete intact trail provides the answer. All trails are then
compared over the events that the answer relies on.
"""

from collections import deque
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from raftstore.audit.agreement import agreement_of
from raftstore.audit.lines import GAP_EVENT, Line
from raftstore.audit.read import Trail
from raftstore.audit.search import OwnerFound, events_since, owner_at, relied_on, why_unproven
from raftstore.audit.verify import VerifyReport, verify_trail
from raftstore.manage.audit.trails import Trails, open_trails
from raftstore.manage.audit.verification import is_sticky
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError

STICKY_SAMPLE_EVENTS = 1_000  # Without a cluster.conf, this many events per trail show whether nodes are sticky.


class AuditOwner(NamedTuple):
    """Who owned a session at a given time, and which nodes confirm it."""

    found: OwnerFound
    """`last` is the session's latest event up to that time, or None, and `since` is the event that gave it its owner.
    `later` is the next change of owner, if it came soon. `gaps` are the events missing after `last`."""
    agree: list[str]
    """The nodes whose trails hold these events under the same chain heads."""
    remarks: list[str]
    """A sentence for each node that could not be asked, is damaged, or lacks events."""
    through_api: bool
    """Whether the files came from the nodes rather than from this machine."""
    has_damage: bool
    """Whether any node's files fail the hash chain check. The answer does not come from those files."""
    is_partial: bool
    """Whether a node was unreachable or has damaged files, or no second node confirms the answer."""


class _Finding(NamedTuple):
    found: OwnerFound
    report: VerifyReport  # about the files that `found` relies on
    problem: str | None  # why they do not prove it


def find_owner(
    cluster: Cluster, session_id: str, at_ms: int, files: Sequence[Path] = (), *, through_api: bool | None = None
) -> AuditOwner:
    """Return who owned a session at a given time, in milliseconds since the Unix epoch.

    `files` and `through_api` mean the same as for `verify_audit`. Raises RefusedError if no trail proves its answer, or
    if nodes contradict each other.
    """

    def examine(trail: Trail) -> _Finding:
        found = owner_at(trail.paths, session_id, at_ms, trail.disk)
        report = verify_trail(relied_on(trail, found, at_ms))
        problem = why_unproven(report, found, at_ms)
        return _Finding(found, report, problem and f"{trail.paths[0].parent}: {problem}")

    with open_trails(cluster, files, through_api) as trails:
        findings = {trail.paths[0]: finding for trail, finding in trails.each(examine)}
        are_separate = is_sticky(cluster)
        if are_separate is None:
            are_about_one = (_is_about_one_node(trail, findings[trail.paths[0]]) for trail in trails.found)
            are_separate = len(trails.found) > 1 and all(are_about_one)
        best = _best(list(findings.values()), session_id, are_separate=are_separate)
        if not are_separate and len(findings) > 1:
            _refuse_contradictions(trails, findings, best, session_id)
    left = [findings[trail.paths[0]] for trail in trails.found]
    return _conclude(trails, left, best, are_separate=are_separate)


def _is_about_one_node(trail: Trail, finding: _Finding) -> bool:
    """Whether only the trail's own node acts in it. This cannot be true of two nodes that share their events."""
    ends = (deque(events_since([path], disk=trail.disk), STICKY_SAMPLE_EVENTS) for path in reversed(trail.paths))
    events = islice((event for end in ends for event in reversed(end)), STICKY_SAMPLE_EVENTS)
    return {event["node"] for event in events if event["event"] != GAP_EVENT} - {None, ""} == {finding.report.node}


def _best(findings: Sequence[_Finding], session_id: str, *, are_separate: bool) -> _Finding:
    """The most complete proven finding. Separate trails have their own event numbers, but share session versions."""

    def knowledge(finding: _Finding) -> tuple[int, bool, bool, int]:
        last, since, _, gaps = finding.found
        progress = last["state_version" if are_separate else "number"] if last else -1
        has_no_hole = not any(gap["to"] for gap in gaps)
        return progress if type(progress) is int else 0, has_no_hole, since is not None, finding.report.last

    proven = [finding for finding in findings if not finding.problem]
    problems = [finding.problem for finding in findings if finding.problem]
    best = max(proven, key=knowledge, default=None)
    # No other trail can substitute for a sticky node's.
    if best is None or (problems and (are_separate or best.found.last is None)):
        advice = "Use the files of another node. `raftstore audit verify` shows which are intact"
        raise RefusedError(f"These files do not prove who owned {session_id}. {problems[0]}. {advice}.")
    return best


def _refuse_contradictions(trails: Trails, findings: dict[Path, _Finding], best: _Finding, session_id: str) -> None:
    def verify_same_events(trail: Trail) -> VerifyReport:
        own = findings[trail.paths[0]].report
        part = trail.between(best.report.first, best.report.last)
        return own if set(part.paths) <= set(own.paths) else verify_trail(part)

    differences = agreement_of([report for _, report in trails.each(verify_same_events)]).differences
    if not differences and best.found.last is not None:
        # A forged trail may share no event with the others. It must still agree with those that cover the time.
        differences = [
            f"{best.report.node} and {other.report.node} disagree on its last event up to that time"
            for other in findings.values()
            if not other.problem and other.found.last and not other.found.gaps and not _has_same_last(other, best)
        ]
    if differences:
        advice = "`raftstore audit verify` has details. For one node's answer, use --node or name that node's files"
        raise RefusedError(f"The nodes contradict each other about {session_id}: {'; '.join(differences)}. {advice}.")


def _has_same_last(one: _Finding, other: _Finding) -> bool:
    return _place(one.found.last) == _place(other.found.last)


def _place(event: Line | None) -> tuple[int, str] | None:
    """The number of an event and the chain head that covers it."""
    return None if event is None else (event["number"], event["head"])


def _conclude(trails: Trails, findings: Sequence[_Finding], best: _Finding, *, are_separate: bool) -> AuditOwner:
    agree = []
    remarks = list(trails.absent.values()) if trails.through_api else []
    for finding in findings:
        name = finding.report.node
        gaps = finding.found.gaps
        quotes_the_same = _has_same_last(finding, best) and _place(finding.found.since) == _place(best.found.since)
        if finding.problem:
            remarks.append(f"The files of {name} prove nothing: {finding.problem}.")
        elif finding is best or (quotes_the_same and not are_separate and not any(gap["to"] for gap in gaps)):
            agree.append(name)
            if gaps and not best.found.gaps:
                remarks.append(f"{name} is behind, and its files end before that time.")
        elif not are_separate:
            remarks.append(f"{name} cannot confirm this, because it is behind or lacks events.")
    is_alone = len(agree) < 2 and len(findings) > 1 and not are_separate
    has_damage = any(finding.problem for finding in findings)
    is_partial = trails.through_api and (bool(trails.absent) or is_alone or has_damage)
    return AuditOwner(best.found, agree, remarks, trails.through_api, has_damage, is_partial)
