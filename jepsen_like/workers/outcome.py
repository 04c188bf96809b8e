"""Judges a run from its history, whose events `program.py` explains."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import inf

from jepsen_like.checkers.availability import faults
from jepsen_like.checkers.values import BEGIN, LOGIN, READ, WRITE, Operation, violations
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event
from jepsen_like.rules import tally
from jepsen_like.rules.handles import CHECKER, HANDLE_FINDINGS, HANDLE_RULES, NOT_A_REGISTER, SURVIVOR, TWO_HANDLES
from jepsen_like.workers.overlaps import overlaps
from jepsen_like.workers.schedule import KINDS
from jepsen_like.workers.survivors import survivors


def judge(events: Sequence[Event], obstacle: str = "") -> Verdict:
    """Check the handles and their values. The run passes only if it met no `obstacle`, and could have failed."""
    errors = Comparisons(TWO_HANDLES, SURVIVOR, NOT_A_REGISTER)
    errors.extend((TWO_HANDLES, overlap) for overlap in overlaps(events))
    errors.extend((SURVIVOR, survivor) for survivor in survivors(events))
    modeled = list(operations(events))
    errors.looked_for(NOT_A_REGISTER, sum(one.kind in (READ, BEGIN) for one in modeled))
    for violation in violations(modeled):
        errors.add(NOT_A_REGISTER, violation)
    return errors.verdict(CHECKER, covered(events), unknown=obstacle or why_too_weak(events))


def judge_rules(events: Sequence[Event], *others: Verdict) -> Verdict:
    """Judge each rule by the opening's trials, and by the verdict on the random faults if there is one."""
    return tally.verdict(events, HANDLE_RULES, HANDLE_FINDINGS, others)


def why_too_weak(events: Sequence[Event]) -> str:
    """Return what the run lacks for a meaningful pass, or an empty string."""
    missing = [what for what, count in covered(events).items() if not count]
    return f"the run had none of these: {', '.join(missing)}" if missing else ""


def operations(events: Iterable[Event]) -> Iterator[Operation]:
    """Translate what the workers did and saw into the operations of the model."""
    unanswered: dict[tuple[str, int], Event] = {}
    for event in events:
        if event["f"] == "arrival":
            yield _begin(event, called=-inf)
        elif event["f"] == "release":
            yield _write(event, called=event["time"])
        elif event["type"] == "invoke":
            unanswered[event["process"], event["value"]["call"]] = event
        elif "call" in event["value"]:
            yield from _of_call(event, unanswered.pop((event["process"], event["value"]["call"]))["time"])
    for event in unanswered.values():
        yield from _of_call({**event, "type": "info"}, event["time"])


def _of_call(end: Event, called: int) -> Iterator[Operation]:
    fields = end["value"]
    if fields.get("writes") is not None:
        yield _write(end, called)
    if end["type"] != "ok" or end["f"] in ("save", "rebind", "end"):
        return
    yield _read(end, called) if end["f"] == "get" else _begin(end, called)
    if fields.get("expects") is not None and fields["writes"] is None:
        yield replace(_read(end, called), value=fields["expects"])


def _write(end: Event, called: float) -> Operation:
    fields = end["value"]
    return Operation(
        kind=LOGIN if end["f"] == "login" else WRITE,
        session=end["key"],
        life=fields["life"],
        value=fields["writes"],
        called=called,
        returned=inf if end["type"] == "info" else end["time"],
        outcome=end["type"],
        handle=fields["handle"] if end["f"] in ("save", "release") else None,
        expected=fields.get("expects"),
        returns=fields.get("handle") if end["f"] == "reconnect" else None,
    )


def _read(end: Event, called: float) -> Operation:
    fields = end["value"]
    return Operation(
        kind=READ, session=end["key"], life=fields["life"], value=fields["reads"], called=called, returned=end["time"]
    )


def _begin(end: Event, called: float) -> Operation:
    fields = end["value"]
    handle = {"handle": fields["handle"], "version": fields["version"], "is_live": fields["is_live"]}
    return replace(_read(end, called), kind=BEGIN, returned=fields["seen"], **handle)


def covered(events: Sequence[Event]) -> dict[str, int]:
    """Count everything without which a pass would mean little."""
    done = Counter(event["f"] for event in events if event["type"] == "ok")
    injected = Counter(fault.kind for fault in faults(events) if fault.end is not None)
    return {
        **{f: done[f] for f in ("login", "reconnect", "save", "rebind", "get", "arrival")},
        "last value": sum(event["f"] == "release" for event in events),
        "end": sum(bool(event["value"].get("had_session")) for event in events),  # The others had nothing to end.
        **{kind: injected[kind] for kind in KINDS},
        "arrival after a reload during a save": _interrupted_sessions_that_arrived(events),
    }


def _interrupted_sessions_that_arrived(events: Iterable[Event]) -> int:
    """Count the sessions that a worker was saving when it was told to stop, and whose next handle was an arrival."""
    saving: dict[tuple[str, int], str] = {}  # the session of each unanswered save, by worker and call
    interrupted: set[str] = set()
    count = 0
    for event in events:
        fields = event["value"]
        if event["f"] == "save" and event["type"] == "invoke":
            saving[event["process"], fields["call"]] = event["key"]
        elif event["f"] == "save":
            del saving[event["process"], fields["call"]]
        elif event["f"] == "stop":
            interrupted.update(session for (worker, _), session in saving.items() if worker == event["process"])
        elif "version" in fields and event["key"] in interrupted:
            interrupted.remove(event["key"])
            count += event["f"] == "arrival"
    return count
