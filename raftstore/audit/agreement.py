"""Determines which nodes agree on the audit trail, and at which event the others diverge.

At any moment, nodes are at different events, have deleted different files, and may have gaps. Two trails are therefore
compared only where they overlap. Lagging behind does not count as a difference, and having no overlap does not count as
agreement.
"""

from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import NamedTuple

from raftstore.audit.lines import GAP_EVENT, Line
from raftstore.audit.read import event_in, lines_of, open_lines, read_layout
from raftstore.audit.verify import VerifyReport, meet

Pair = frozenset[int]  # the positions of two trails in the list. Copied trails may have the same name.


class TrailAgreement(NamedTuple):
    """How the trails of several nodes relate to each other."""

    groups: list[list[str]]  # nodes whose trails are intact and agree on all events that they share
    differences: list[str]  # sentences that name the nodes and the first event
    apart: list[str]  # a sentence for each pair of trails with no overlap, not even through a third trail


def agreement_of(reports: Sequence[VerifyReport]) -> TrailAgreement:
    """Compare the verified trails pairwise."""
    same: set[Pair] = set()
    apart: dict[Pair, str] = {}
    differ_at: dict[Pair, int] = {}
    differences = []
    for (i, one), (j, other) in combinations(enumerate(reports), 2):
        pair = frozenset((i, j))
        meeting = meet(one, other)
        is_whole = not one.problems and not other.problems
        if meeting.share_nothing:
            apart[pair] = meeting.problem
        elif meeting.problem and meeting.differ_after is None:
            differences.append(meeting.problem)
        elif is_whole and not meeting.problem:
            same.add(pair)
        elif found := {_first_unequal(one, other), meeting.differ_after} - {None}:
            differ_at[pair] = min(filter(None, found), default=0)  # An edited line may still state the true chain head.
    names = [report.node for report in reports]
    groups = [[names[i] for i in group] for group in _groups(len(reports), same)]
    unlinked = [text for pair, text in apart.items() if not _have_third(pair, len(reports), same)]
    return TrailAgreement(groups, differences + _in_words(names, differ_at, same), unlinked)


def _groups(count: int, same: set[Pair]) -> list[list[int]]:
    """Return, for each trail that agrees with another, a group around it in which all trails agree."""
    groups = []
    for first in range(count):
        group = [first]
        for other in range(count):
            if all(frozenset((member, other)) in same for member in group):
                group.append(other)
        if len(group) > 1 and sorted(group) not in groups:
            groups.append(sorted(group))
    return groups


def _have_third(pair: Pair, count: int, same: set[Pair]) -> bool:
    return any(all(frozenset((one, third)) in same for one in pair) for third in range(count))


def _in_words(names: Sequence[str], differ_at: dict[Pair, int], same: set[Pair]) -> list[str]:
    """Single out a node that differs from several that agree. With only two nodes, either one could be right."""
    sentences = []
    left = dict(differ_at)
    for odd, name in enumerate(names):
        others = [other for other in range(len(names)) if frozenset((odd, other)) in left]
        if len(others) > 1 and all(frozenset(two) in same for two in combinations(others, 2)):
            first = min(left.pop(frozenset((odd, other))) for other in others)
            sentences.append(f"{name} differs from {', '.join(names[i] for i in others)}, first at event {first}")
    for pair, first in left.items():
        sentences.append(f"{names[min(pair)]} and {names[max(pair)]} differ, first at event {first}")
    return sentences


def _first_unequal(one: VerifyReport, other: VerifyReport) -> int | None:
    """Return the first event that differs between two trails. Different releases may write different columns."""
    theirs = _events(other)
    their = next(theirs, None)
    for event in _events(one):
        while their is not None and their["number"] < event["number"]:
            their = next(theirs, None)
        if their is None:
            break
        if their["number"] == event["number"] and any(their.get(key, value) != value for key, value in event.items()):
            return int(event["number"])
    return None


def _events(report: VerifyReport) -> Iterator[Line]:
    for path in report.paths:
        with open_lines(path, report.disk) as file:
            layout = read_layout(path, file)
            events = (event_in(line, layout) for line in lines_of(file))
            yield from (event for event in events if event is not None and event["event"] != GAP_EVENT)
