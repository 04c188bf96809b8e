"""Does the version of every session grow by one with each transition, and its epoch with each new owner?

Once a session has ended, its id may begin a new life. A revived session continues from its last version. If the cluster
has forgotten the id, both numbers begin above everything that was ever forgotten, so neither ever decreases.

Three independent sources report versions: the callers' responses, the audit events, and the nodes' final states. The
checker validates each source separately. It also compares them, because all must show the same state for the same
version of a session. This finds changes that were acknowledged and then lost.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from jepsen_like.checkers.eras import first_state
from jepsen_like.checkers.trail import Trail, floor_after, is_transition, merged, trails_of
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, Op, binding_of, finals_of, pair, sessions_of

NAME = "versions"
LOST = "a node lost a change that callers had been told of"
FORKED = "one version of a session has two states"
BROKEN_LINE = "the transitions of a session do not follow each other"
WENT_BACK = "an answer is older than one that was given before it"
WRONG_STEP = "a version did not change as the operation must change it"
FOR_A_HANDLE = ("reattach", "reconnect")  # These may raise the epoch. `handles.py` checks where they must.
ADDED = {"migrate": 2, "replace": 2}  # transitions of one op; all others make one

Line = dict[str, list[Event]]  # transitions of each session, in order


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check the versions in all answers, and in the audit events and final states that nodes left."""
    errors = Comparisons(LOST, FORKED, BROKEN_LINE, WENT_BACK, WRONG_STEP)
    ops = pair(history)
    last_states = finals_of(history, finals)
    trails = trails_of(last_states)
    begun = first_state(history)
    lines, floor = transitions(trails, begun["floor"])
    whole = any(trail.is_whole for trail in trails)
    for session_id, events in lines.items():
        _one_line(session_id, events, sessions_of(begun).get(session_id), whole, errors)
    seen = _Witnesses(lines, errors)
    seen.hear_final("the restored cluster", begun)
    for op in ops:
        _arithmetic(op, errors)
        seen.hear_op(op)
    _never_back(ops, errors)
    for node, final in last_states.items():
        seen.hear_final(node, final)
    _nothing_lost(ops, last_states, floor, errors)
    stats = {"ops": len(ops), "sessions": len(lines), "transitions": sum(map(len, lines.values()))}
    return errors.verdict(NAME, stats, not_checked="no session was accessed")


def transitions(trails: Sequence[Trail], floor: int) -> tuple[Line, int]:
    """Return the transitions of each session in the order of the log, and the last floor. `floor` is the first one.

    The first transition of each life also gets the `floor` at that time.
    """
    lines: Line = {}
    for event in merged(trails):
        if is_transition(event):
            begins = event["from_state"] is None
            lines.setdefault(event["session_id"], []).append({**event, "floor": floor} if begins else event)
        floor = floor_after(event, floor)
    return lines, floor


def _one_line(
    session_id: str, events: Sequence[Event], begun: Mapping[str, Any] | None, whole: bool, errors: Comparisons
) -> None:
    """Check that each transition of a session follows from the one before. `begun` is its state after a restore."""
    before: Event | None = None if begun is None else {**begun, "to_state": begun["state"], "number": "Restored"}
    for event in events:
        version = event["state_version"]
        epoch = event["epoch"]
        what = f"{session_id}: audit event {event['number']} ({event['event']}, version {version}, epoch {epoch})"
        if before is not None or whole:
            errors.looked_for(BROKEN_LINE)
        if event["from_state"] is None:
            _begins(what, event, before, whole, errors)
        elif before is None:
            if whole:
                errors.add(BROKEN_LINE, f"{what} begins a session")
        elif version != before["state_version"] + 1 and (whole or version <= before["state_version"]):
            errors.add(BROKEN_LINE, f"{what} after version {before['state_version']} of event {before['number']}")
        elif version == before["state_version"] + 1:
            _follows(what, event, before, errors)
        before = event


def _begins(what: str, event: Event, before: Event | None, whole: bool, errors: Comparisons) -> None:
    """Check the first transition of a life, which may be the second life of a forgotten id."""
    version = event["state_version"]
    floor = event["floor"]
    if whole and (version, event["epoch"]) != (floor + 1, floor + 1):
        errors.add(BROKEN_LINE, f"{what} begins a session, and the floor is {floor}")
    if before is not None and (version <= before["state_version"] or (whole and before["to_state"] != "TERMINATED")):
        errors.add(BROKEN_LINE, f"{what} begins a session after version {before['state_version']}")


def _follows(what: str, event: Event, before: Event, errors: Comparisons) -> None:
    is_revived = event["event"] == "Revived"
    raised = is_revived or event["owner"] != before["owner"] or event["op"] == "take"
    if event["epoch"] - before["epoch"] not in ((0, 1) if event["op"] in FOR_A_HANDLE and not raised else (raised,)):
        change = f"from owner {before['owner']}, epoch {before['epoch']} to owner {event['owner']}"
        errors.add(BROKEN_LINE, f"{what} {change}")
    if event["from_state"] != before["to_state"]:
        errors.add(BROKEN_LINE, f"{what} begins in {event['from_state']}, the one before ended in {before['to_state']}")
    if (before["to_state"] == "TERMINATED") != is_revived:
        errors.add(BROKEN_LINE, f"{what} {'before' if is_revived else 'after'} the end of the session")


class _Witnesses:
    """Remembers the state first reported for each version of a session, and compares all later reports with it."""

    def __init__(self, lines: Line, errors: Comparisons) -> None:
        self._known: dict[tuple[str, int], tuple[tuple[Any, ...], str]] = {}
        self._bindings: dict[tuple[str, int], tuple[str | None, str]] = {}
        self._errors = errors
        for session_id, events in lines.items():
            for event in events:
                state = (event["to_state"], event["owner"], event["epoch"])
                source = f"audit event {event['number']}"
                self._known.setdefault((session_id, event["state_version"]), (state, source))

    def hear_op(self, op: Op) -> None:
        """Compare the session that a caller received."""
        if op.session is not None and op.key is not None:
            self._hear(op.key, op.session, str(op))

    def hear_final(self, node: str, final: Mapping[str, Any]) -> None:
        """Compare the sessions in the final state of a node."""
        for session_id, session in sessions_of(final).items():
            self._hear(session_id, session, f"the last state of {node}")

    def _hear(self, session_id: str, session: Mapping[str, Any], source: str) -> None:
        at = (session_id, session["state_version"])
        state = (session.get("state"), session.get("owner"), session.get("epoch"))
        if at in self._known:
            self._errors.looked_for(FORKED)
        known, other = self._known.setdefault(at, (state, source))
        if known != state:
            seen = f"{_words(state)} by {source}, but {_words(known)} by {other}"
            self._errors.add(FORKED, f"{session_id} version {at[1]}: {seen}")
        binding = binding_of(session.get("binding"))
        bound, other = self._bindings.setdefault(at, (binding, source))
        if bound != binding:
            seen = f"binding {binding} by {source}, but {bound} by {other}"
            self._errors.add(FORKED, f"{session_id} version {at[1]}: {seen}")


def _words(state: tuple[Any, ...]) -> str:
    name, owner, epoch = state
    return f"{name} at {owner}, epoch {epoch}"


def _arithmetic(op: Op, errors: Comparisons) -> None:
    """Check the version that an answer shows against the one that the caller expected.

    An op that succeeded added as many versions as it has transitions. VERSION_MISMATCH must not name the very version
    that the caller expected.
    """
    session = op.session
    expected = op.args.get("expected_version")
    if session is None or op.is_read:
        return
    version = session["state_version"]
    if op.type == "fail":
        if op.reason == "VERSION_MISMATCH" and op.f != "migrate":
            errors.looked_for(WRONG_STEP)
            if version == expected:
                errors.add(WRONG_STEP, f"{op}: VERSION_MISMATCH, although the expected version {expected} is current")
    elif op.f == "create":
        errors.looked_for(WRONG_STEP)
        if version != session["epoch"]:
            errors.add(WRONG_STEP, f"{op}: created with version {version}, epoch {session['epoch']}")
    elif expected is not None:
        errors.looked_for(WRONG_STEP)
        if version != expected + ADDED.get(op.f, 1):
            errors.add(WRONG_STEP, f"{op}: from version {expected} to {version}")


def _never_back(ops: Iterable[Op], errors: Comparisons) -> None:
    """An op that began after an answer must not show an older version, and a change must show a newer one."""
    marks: list[tuple[int, bool, Op]] = []
    for op in ops:
        if op.type == "ok" and op.session is not None and op.ret is not None and op.f != "get-local":
            marks += [(op.call, False, op), (op.ret, True, op)]
    marks.sort(key=lambda mark: mark[0])
    highest: dict[str | None, tuple[int, Op]] = {}
    floors: dict[int, tuple[int, Op] | None] = {}
    for position, is_end, op in marks:
        if not is_end:
            floors[position] = highest.get(op.key)
            continue
        assert op.session is not None
        version = op.session["state_version"]
        floor = floors.pop(op.call)
        if floor is not None:
            errors.looked_for(WENT_BACK)
            if version < floor[0] or (version == floor[0] and not op.is_read):
                errors.add(WENT_BACK, f"{op}: showed version {version}, after {floor[1]} had shown version {floor[0]}")
        if op.key not in highest or highest[op.key][0] < version:
            highest[op.key] = (version, op)


def _nothing_lost(ops: Iterable[Op], finals: Mapping[str, Mapping[str, Any]], floor: int, errors: Comparisons) -> None:
    """Every node must end with at least the highest version that any caller saw, or have forgotten the session.

    A forgotten session's version is at most the floor.
    """
    last = {node: sessions_of(final) for node, final in finals.items() if final.get("sessions") is not None}
    if not last:
        return
    seen: dict[str, tuple[int, Op]] = {}
    for op in ops:
        if op.session is not None and op.key is not None and op.f != "get-local":
            version = op.session["state_version"]
            if version > seen.get(op.key, (0, op))[0]:
                seen[op.key] = (version, op)
    for key, (version, op) in seen.items():
        ends = {node: sessions[key]["state_version"] if key in sessions else floor for node, sessions in last.items()}
        errors.looked_for(LOST)
        short = [node for node, end in ends.items() if end < version]
        if short:
            missing = f"{', '.join(short)} ended with version {ends[short[0]]}"
            errors.add(LOST, f"{op}: its caller saw version {version}, but {missing}")
