"""Was the shared table consistent at every moment, and was no address ever given to two clients?

Each change names the version it is based on and creates the next one. The versions therefore order all changes, and no
search is needed. The checker replays the changes in that order on its own copy, and compares the copy with every read
and with each node's final state. An indeterminate change counts if it is needed to explain the next version.

The simulator's operators give each client an address that was free in the table that they had read.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from jepsen_like.checkers.eras import first_state
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, Op, finals_of, pair

NAME = "shared_table"
GIVEN_TWICE = "one address was given to two clients"
FORKED = "two changes of the table succeeded on the base of the same version"
WENT_BACK = "somebody saw an older table than somebody else before"
UNEXPLAINED = "no changes explain what somebody has read"

Entries = dict[str, str]


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check all reads and changes of the table. "not checked" if it stayed empty and no change was requested."""
    errors = Comparisons(GIVEN_TWICE, FORKED, WENT_BACK, UNEXPLAINED)
    ops = [op for op in pair(history) if op.f in ("read_table", "change_table")]
    changes: dict[int, list[Op]] = {}  # by base version
    seen: dict[int, list[tuple[str, Entries]]] = {}  # by version
    _see(seen, "the beginning", first_state(history)["table"])
    for op in ops:
        if op.f == "change_table" and op.type != "fail":
            changes.setdefault(op.args["expected_version"], []).append(op)
        elif op.type == "ok" and op.completion is not None:
            _see(seen, str(op), op.completion["value"])
    for node, final in finals_of(history, finals).items():
        if "table" in final:
            _see(seen, f"{node} at the end", final["table"])
    for version, based in changes.items():
        good = [str(op) for op in based if op.type == "ok"]
        errors.looked_for(FORKED, len(good))
        if len(good) > 1:
            errors.add(FORKED, f"version {version}: {' and '.join(good)}")
    _never_back(ops, errors)
    _contents(changes, seen, errors)
    stats = {"ops": len(ops), "versions": max(seen)}
    return errors.verdict(NAME, stats, not_checked="the table was never changed")


def _see(seen: dict[int, list[tuple[str, Entries]]], who: str, table: Mapping[str, Any]) -> None:
    seen.setdefault(table["version"], []).append((who, table["entries"]))


def _never_back(ops: Iterable[Op], errors: Comparisons) -> None:
    """An op that began after an answer must not show an older version, and a change must make a newer one."""
    good = [op for op in ops if op.ret is not None and op.type == "ok"]
    marks = sorted([(op.call, False, op) for op in good] + [(op.ret or 0, True, op) for op in good], key=lambda m: m[0])
    highest = 0
    floors = {}
    for _, is_end, op in marks:
        if not is_end:
            floors[op.call] = highest
            continue
        assert op.completion is not None
        version = op.completion["value"]["version"]
        floor = floors[op.call]
        lowest = floor + (op.f == "change_table")
        if lowest:
            errors.looked_for(WENT_BACK)
        if version < lowest:
            errors.add(WENT_BACK, f"{op}: version {version}, but version {floor} existed before it began")
        highest = max(highest, version)


def _contents(changes: Mapping[int, list[Op]], seen: dict[int, list[tuple[str, Entries]]], errors: Comparisons) -> None:
    """Replay all changes in version order, and compare the result with what was seen."""
    first = next(iter(seen))
    possible = [entries for _, entries in seen[first]]
    for version in range(first, max(seen) + 1):
        for who, entries in seen.get(version, ()):
            if len(entries) > 1:
                errors.looked_for(GIVEN_TWICE)
            if len(set(entries.values())) < len(entries):
                errors.add(GIVEN_TWICE, f"version {version}, as {who} shows it: {entries}")
            if entries or changes:  # An empty table that was never changed explains itself.
                errors.looked_for(UNEXPLAINED)
            if entries not in possible:
                errors.add(UNEXPLAINED, f"version {version}, as {who} shows it: {entries} instead of {possible}")
            possible = [entries]
        based = changes.get(version, [])
        based = [op for op in based if op.type == "ok"] or based
        following = [_changed(entries, op.args["changes"]) for entries in possible for op in based]
        possible = [entries for at, entries in enumerate(following) if entries not in following[:at]]


def _changed(entries: Entries, changes: Mapping[str, str | None]) -> Entries:
    return {name: value for name, value in {**entries, **changes}.items() if value is not None}
