"""Did a restored cluster start above every number that the previous one issued, and with all saved data?

An operator restores a cluster when a majority of its nodes is permanently lost. The new cluster remembers the sessions
of the previous one, but not what happened after they were saved, so a history with a restore consists of several
**eras**, and most checkers treat each era as a separate run. Three kinds of events mark the boundaries:

    restore   `node` starts a new cluster. The value has the first state of that cluster, like a `final`: its
              `sessions`, its `table`, its `floor` and `last_event`, the number of the last audit event before it.
              `saved` has the state that was restored, as readers saw it. `saved_from` is when the backup started, or
              null if the data of a survivor was used, which may lack anything. `former` lists the nodes that may
              still run on their old data. They belong to the previous era for now. The simulator adds `event_seq`,
              the newest audit event of any earlier era, which a real run takes from the nodes' statuses.
    emptied   `node` received an empty data directory, and belongs to the newest era from then on.
    returned  `node` runs on an old data directory again. The value is the number of its era, and the first one is 0.

An op belongs to the era in which it was invoked. Events without a node belong to all eras.

These are errors across eras, because an old token could be valid again, or a client would lose its session:

    an epoch or a version that is not greater than all those issued in earlier eras
    an audit event whose number is not greater than all those of earlier eras, so that a reader's cursor skips it
    a saved session that is missing from the new cluster's initial state
    a session that had ended in the saved state, and is alive in the new cluster's initial state
    a change that was acknowledged before the backup started but is missing from the backup
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, finals_of, pair, sessions_of

NAME = "eras"
NOT_ABOVE = "a restored cluster told a number that is not above those of the past"
SKIPPED = "a restored cluster has events that an earlier cursor skips"
FORGOTTEN = "a restored cluster has lost a session that was saved"
NOT_SAVED = "what was acknowledged before a backup is not in it"
REVIVED = "a restored cluster has revived a session that had ended"
RESTORE = "restore"
EMPTIED = "emptied"
RETURNED = "returned"
NOTHING: Mapping[str, Any] = {"sessions": [], "table": {"version": 0, "entries": {}}, "floor": 0, "last_event": 0}


class Era(NamedTuple):
    """One cluster of a run. Its history begins with its `restore`, unless it is the first one."""

    history: Sequence[Event]
    finals: Finals  # empty if the cluster was lost


def first_state(history: Sequence[Event]) -> Mapping[str, Any]:
    """Return the initial state of this era's cluster, in the form of a `final`."""
    return history[0]["value"] if history and history[0]["f"] == RESTORE else NOTHING


def split(history: Sequence[Event], finals: Finals | None = None) -> list[Era]:
    """Return the eras of a run. A run without a restore has one."""
    if not any(event["f"] == RESTORE for event in history):
        return [Era(history, finals_of(history, finals))]
    eras: list[list[Event]] = [[]]
    behind: dict[str | None, int] = {}  # by node, the era of nodes still running on old data
    asked_in: dict[int, int] = {}  # by client, the era of its last request
    for event in history:
        node = event.get("node")
        process = event["process"]
        if event["f"] == RESTORE:
            former = event["value"]["former"]
            behind = {name: behind.get(name, len(eras) - 1) for name in former}
            eras.append([event])
            continue
        if event["f"] == EMPTIED:
            behind.pop(node, None)
        elif event["f"] == RETURNED:
            behind[node] = event["value"]
        era = behind.get(node, len(eras) - 1)
        if type(process) is int:
            era = asked_in[process] = era if event["type"] == "invoke" else asked_in.get(process, era)
        for place in range(len(eras)) if node is None and type(process) is not int else (era,):
            eras[place].append(event)
    last = first_state(eras[-1])["last_event"]
    current = {node: final for node, final in finals_of(history, finals).items() if node not in behind}
    return [*(Era(era, {}) for era in eras[:-1]), Era(eras[-1], {n: _since(f, last) for n, f in current.items()})]


def _since(final: Mapping[str, Any], last_event: int) -> Mapping[str, Any]:
    """Return the final state of a node without the audit events of earlier eras, which `recover` keeps."""
    if final.get("events") is None:
        return final
    return {**final, "events": [line for line in final["events"] if _number(line) > last_event]}


def _number(line: Mapping[str, Any]) -> int:
    """Return the number of an audit event, the last one of a gap, or the first one of a file."""
    return int(line.get("number") or line.get("to") or line["first"])


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Compare the eras of a run with each other. "not checked" if there was no restore."""
    errors = Comparisons(NOT_ABOVE, SKIPPED, FORGOTTEN, NOT_SAVED, REVIVED)
    eras = split(history, finals)
    highest = (0, "")
    for number, era in enumerate(eras):
        if number:
            _kept(eras[number - 1].history, era.history[0], errors)
            _cursors(history, era.history[0], errors)
        seen = list(_numbers(era))
        if highest[0]:
            errors.looked_for(NOT_ABOVE, len(seen))
        for value, what in seen:
            if value <= highest[0]:
                errors.add(NOT_ABOVE, f"{what} saw {value} after a restore, but {highest[1]} saw {highest[0]} earlier")
        highest = max([highest, *seen])
    why = "no cluster was restored" if len(eras) == 1 else "the lost cluster had no sessions"
    return errors.verdict(NAME, {"eras": len(eras)}, not_checked=why)


def _numbers(era: Era) -> Iterator[tuple[int, str]]:
    """Yield all epochs and versions observed in an era, each with its observer."""
    for op in pair(era.history):
        answer = op.session
        if answer is None and op.type == "ok" and op.completion is not None:
            answer = op.completion["value"]  # the table
        yield from _of(answer or {}, str(op))
    for event in era.history:
        if event["f"] in ("owns", "packet") and not event["value"].get("former"):  # That process may be older.
            yield from _of(event["value"], f"event {event.get('index')} ({event['f']} of {event['key']})")
    for node, final in era.finals.items():
        for session in sessions_of(final).values():
            yield from _of(session, f"the last state of {node}")


def _of(seen: Mapping[str, Any], who: str) -> Iterator[tuple[int, str]]:
    """Yield the numbers in an answer. A table without any change has version 0, which is not a token."""
    for name in ("epoch", "state_version", "version"):
        if seen.get(name):
            yield seen[name], who


def _cursors(history: Sequence[Event], restore: Event, errors: Comparisons) -> None:
    """Check that the new cluster numbers its events above any that a reader may have handled."""
    values = [event.get("value") for event in (*takewhile(lambda event: event is not restore, history), restore)]
    cursors = [value["event_seq"] for value in values if isinstance(value, Mapping) and "event_seq" in value]
    first = restore["value"]["last_event"] + 1
    errors.looked_for(SKIPPED, len(cursors))
    if cursors and first <= max(cursors):
        errors.add(SKIPPED, f"a restored cluster's events begin at {first}, but a cursor may be at {max(cursors)}")


def _kept(before: Iterable[Event], restore: Event, errors: Comparisons) -> None:
    """Check what was saved, and that the new cluster starts with all of it."""
    value = restore["value"]
    saved = sessions_of(value["saved"])
    begun = sessions_of(value)
    for session_id, session in saved.items():
        now = begun.get(session_id)
        errors.looked_for(FORGOTTEN)
        if session["state"] == "TERMINATED":
            errors.looked_for(REVIVED)
        if now is None or now["owner"] != session["owner"]:
            errors.add(FORGOTTEN, f"{session_id} was saved as {dict(session)}, but the new cluster starts with {now}")
        elif session["state"] == "TERMINATED" and now["state"] != "TERMINATED":
            errors.add(REVIVED, f"{session_id} was saved as {dict(session)}, but the new cluster starts with {now}")
    if value["saved_from"] is None:
        return
    for op in pair([event for event in before if event["time"] < value["saved_from"]]):
        if op.type != "ok" or op.session is None or op.f == "get-local":
            continue
        version = saved[str(op.key)]["state_version"] if op.key in saved else value["saved"]["floor"]
        errors.looked_for(NOT_SAVED)
        if version < op.session["state_version"]:
            errors.add(
                NOT_SAVED, f"{op}: returned version {op.session['state_version']}, but version {version} was saved"
            )
