"""Did every acknowledged op take effect, and no refused op?

    acknowledged      the op appears in every node's audit trail exactly once
    refused           no trail holds a transition of the op
    unknown outcome   there is at most one transition, in an entry that was stamped before the op's deadline

The checker finds the transition of an op by the op's id, if the history records it. Otherwise it goes by session and
version, because each version of a session was made by one transition. If a transition belongs to no acknowledged op,
and matches exactly what a refused op requested but no indeterminate op did, then the refused op caused it. Nodes also
act on their own (they undo late commits, drain and sweep), but that never looks like a refused op.

Nodes may report an op's outcome later (`outcome` events), and those reports must be correct too.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from jepsen_like.checkers.trail import Trail, is_transition, merged, op_id, op_name, own_detail, trails_of
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import BINDS, OPENING_PREFIX, Event, Finals, Op, binding_of, finals_of, pair

NAME = "acknowledged"
MISSING = "an acknowledged op is not in the audit trail as its caller was told"
REFUSED = "an op that was refused happened all the same"
TWICE = "an op happened more than once"
LATE = "an op happened after its deadline"
UNDONE = ("freeze", "thaw")  # what a refused migration may leave behind
BY_ITSELF = "DRAIN"  # the reason of freezes that no caller requested
AUTOMATIC = "AUTOMATIC_FAILOVER"  # the reason of failovers that no caller requested
LAPSED = "LEASE_LAPSED"  # the reason with which a node without `on_arrival` detaches sessions after a gap in its lease


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Compare the callers' results with the audit trail.

    The verdict is "unknown" if no node left a trail, and "not checked" if no change was requested.
    """
    errors = Comparisons(MISSING, REFUSED, TWICE, LATE)
    trails = trails_of(finals_of(history, finals))
    ops = [op for op in pair(history) if not op.is_read and op.key is not None]
    stats = {kind: sum(op.type == kind for op in ops) for kind in ("ok", "fail", "info")}
    if not trails:
        return errors.verdict(NAME, stats, unknown="no node left an audit trail")
    log = _Log(trails)
    made: dict[int, Op] = {}  # by the transition's place in the log
    for op in ops:
        if op.type == "ok":
            _happened(op, log, made, errors)
    for op in ops:
        if op.type != "ok":
            _by_id(op, log, made, errors)
    stats["told_later"] = _late_outcomes(history, log, errors)
    stats["strays"] = _strays(ops, log, made, errors)
    stats["transitions"] = len(log.transitions)
    stats["unknown_happened"] = len({op.index for op in made.values() if op.type == "info"})
    return errors.verdict(NAME, stats, not_checked="no requested change could be looked up in the audit trail")


class _Entry(NamedTuple):
    """A transition, and its place in the log."""

    place: int
    event: Event


class _Log:
    """The transitions of the log, found by op id and by session and version."""

    def __init__(self, trails: Sequence[Trail]) -> None:
        self.trails = trails
        self.transitions = [_Entry(place, event) for place, event in enumerate(filter(is_transition, merged(trails)))]
        self.is_whole = any(trail.is_whole for trail in trails)
        self._numbers = {trail.node: {event["number"] for event in trail.events} for trail in trails}
        self._by_id: dict[str, list[_Entry]] = {}
        self._by_version: dict[tuple[str, int], list[_Entry]] = {}
        for entry in self.transitions:
            event = entry.event
            self._by_id.setdefault(op_id(event), []).append(entry)
            self._by_version.setdefault((event["session_id"], event["state_version"]), []).append(entry)

    def by_id(self, one_id: str) -> list[_Entry]:
        return self._by_id.get(one_id, [])

    def by_version(self, session_id: str, version: int) -> list[_Entry]:
        return self._by_version.get((session_id, version), [])

    def without(self, event: Event) -> list[str]:
        """Return the nodes that should have the event in their trail, but do not."""
        number = event["number"]
        return [t.node for t in self.trails if number not in self._numbers[t.node] and not t.skips(number)]


# -- what was acknowledged ---------------------------------------------------------------------------------------------


def _happened(op: Op, log: _Log, made: dict[int, Op], errors: Comparisons) -> None:
    """Check an acknowledged op: every node must have its transitions, each of them once."""
    entries = [entry for one_id in op.op_ids for entry in log.by_id(one_id)]
    for one_id in op.op_ids:
        count = _times(log.by_id(one_id))
        _count_search(count, log, errors)
        if count > 1 or (not count and log.is_whole):
            errors.add(TWICE if count else MISSING, f"{op}: acknowledged, but has {count} transitions under {one_id}")
    versions = _versions(op)
    for name, version in versions:
        found = log.by_version(str(op.key), version)
        _count_search(len(found), log, errors)
        if len(found) != 1:
            if found or log.is_whole:
                message = f"{op}: acknowledged, but version {version} has {len(found)} transitions in the log"
                errors.add(TWICE if found else MISSING, message)
            continue
        entries += found
        _is_mine(op, name, found[0].event, errors)
    for entry in entries:
        made.setdefault(entry.place, op)
        missing = log.without(entry.event)
        if missing:
            number = entry.event["number"]
            errors.add(MISSING, f"{op}: acknowledged, but audit event {number} is missing on {', '.join(missing)}")


def _times(entries: Sequence[_Entry]) -> int:
    """Return how often an op has taken effect. A `replace` ends a life before it begins one."""
    return sum((entry.event["op"], entry.event["event"]) != ("replace", "Terminated") for entry in entries)


def _count_search(found: int, log: _Log, errors: Comparisons) -> None:
    """Count a search for an acknowledged transition. Finding none in a trail with gaps says nothing."""
    if found or log.is_whole:
        errors.looked_for(MISSING)
        errors.looked_for(TWICE)


def _versions(op: Op) -> list[tuple[str, int]]:
    """The transitions that an acknowledged op made, according to its result."""
    if op.session is None:
        return []
    version = op.session["state_version"]
    if op.f == "migrate":
        return [("freeze", version - 1), ("transfer", version)]
    if op.f == "replace":
        return [(op.f, version - 1), (op.f, version)]
    return [(op.f, version)]


def _is_mine(op: Op, name: str, event: Event, errors: Comparisons) -> None:
    """Check that the transition at an op's version was really made by that op."""
    what = f"{op}: version {event['state_version']} was made by {event['op']} of {event['node']}"
    if op_name(event) != name or (op.node is not None and event["node"] != op.node):
        errors.add(MISSING, what)
    elif op.op_ids and op_id(event) not in op.op_ids and op.f != "migrate":
        errors.add(MISSING, f"{what} under {op_id(event)}, the op is {', '.join(op.op_ids)}")


# -- what was not ------------------------------------------------------------------------------------------------------


def _by_id(op: Op, log: _Log, made: dict[int, Op], errors: Comparisons) -> None:
    """Check an op that was refused or has no known outcome, by its id."""
    for one_id in op.op_ids:
        entries = log.by_id(one_id)
        errors.looked_for(TWICE)
        if op.type == "fail":
            errors.looked_for(REFUSED)
        for entry in entries:
            made.setdefault(entry.place, op)
            if op.type == "fail" and not (op.f == "migrate" and entry.event["op"] in UNDONE):
                number = entry.event["number"]
                errors.add(REFUSED, f"{op}: refused ({op.reason}), but has audit event {number}: {one_id}")
            _in_time(op, entry.event, errors)
        if _times(entries) > 1:
            errors.add(TWICE, f"{op}: {len(entries)} transitions under {one_id}")


def _late_outcomes(history: Iterable[Event], log: _Log, errors: Comparisons) -> int:
    """Check the outcomes that nodes reported later. Returns how many of them were known."""
    count = 0
    for event in history:
        if event["f"] != "outcome":
            continue
        one_id = event["value"]["op_id"]
        outcome = event["value"]["outcome"]
        found = len(log.by_id(one_id))
        count += outcome != "unknown"
        what = f"event {event.get('index')}: {event['node']} reports that {one_id} is {outcome}"
        if outcome == "committed" and log.is_whole:
            errors.looked_for(MISSING)
            if not found:
                errors.add(MISSING, f"{what}, but it has no transition")
        elif outcome in ("rejected", "unavailable"):
            errors.looked_for(REFUSED)
            if found:
                errors.add(REFUSED, f"{what}, but it has audit event {log.by_id(one_id)[0].event['number']}")
    return count


def _in_time(op: Op, event: Event, errors: Comparisons) -> None:
    """Check that an op was not applied after its deadline."""
    deadline_ms = op.field("deadline_ms")
    if deadline_ms is None:  # The HTTP API does not tell it.
        return
    errors.looked_for(LATE)
    if event["at_ms"] > deadline_ms:
        stamped = f"audit event {event['number']} is stamped {event['at_ms']} ms"
        errors.add(LATE, f"{op}: {stamped}, after the deadline {deadline_ms} ms")


def _strays(ops: Sequence[Op], log: _Log, made: dict[int, Op], errors: Comparisons) -> int:
    """Find the ops behind transitions that are not in `made` yet, and return how many transitions have none.

    It is an error if only refused ops could have caused one. Indeterminate ops that could have are added to `made`.
    """
    asked: dict[tuple[str | None, int, str | None, str], list[Op]] = {}
    for op in ops:
        if op.type != "ok" and not op.op_ids:
            for name, version in _asked(op):
                asked.setdefault((op.key, version, op.node, name), []).append(op)
                if op.type == "fail":
                    errors.looked_for(REFUSED)
    strays = 0
    for place, event in log.transitions:
        if place in made:
            continue
        version = 1 if op_name(event) == "create" else event["state_version"]  # `create` names no version
        at = (event["session_id"], version, event["node"], op_name(event))
        fits = [] if _moved_by_node(event, log) else [op for op in asked.get(at, ()) if _fits(op, event)]
        strays += not fits and not event["session_id"].startswith(OPENING_PREFIX)
        unknown = [op for op in fits if op.type == "info"]
        if unknown:
            made[place] = unknown[0]
            if len(fits) == 1:
                _in_time(unknown[0], event, errors)
        elif fits:
            number = event["number"]
            errors.add(REFUSED, f"{fits[0]}: refused ({fits[0].reason}), but audit event {number} applied it")
    return strays


def _asked(op: Op) -> list[tuple[str, int]]:
    """The transitions that an op asked for, as (name, version). Omits those that a node may make on its own."""
    expected = 0 if op.f == "create" else op.args.get("expected_version")
    if expected is None:
        return []
    if op.f == "migrate":
        freeze = [("freeze", expected + 1)] if op.type == "info" else []
        return [*freeze, ("transfer", expected + 2)]
    return [(op.f, expected + 1)]


def _moved_by_node(event: Event, log: _Log) -> bool:
    """Whether the session moved without a request from this node's callers.

    The node moves it on its own with an automatic failover, in a drain, or because the client has arrived elsewhere.
    """
    if event["reason"] == AUTOMATIC or str(event.get("asked_by")).startswith("node:"):
        return True
    frozen = log.by_version(event["session_id"], event["state_version"] - 1) if event["op"] == "transfer" else []
    return any(entry.event["reason"] == BY_ITSELF for entry in frozen)


def _fits(op: Op, event: Event) -> bool:
    """Whether the op asked for exactly what the transition did."""
    if op.f in (*BINDS, "rebind"):
        binding = binding_of(op.args.get("binding"))
        # A node also resumes a session on its own, without a binding, so such a transition proves nothing against an
        # op.
        return binding == own_detail(event) and (binding is not None or op.f != "resume" or op.type == "info")
    if op.f == "migrate":
        return bool(event["owner"] == op.args.get("to") or event["op"] == "freeze")
    if op.f == "detach" and event["reason"] == LAPSED:
        # Allowed by `SessionHost.__init__`: "Omit it if only the client can open a connection; such sessions then wait
        # for `reconnect`."
        return op.args.get("reason") in (None, LAPSED)
    return event["reason"] not in ("LATE_COMMIT", BY_ITSELF)
