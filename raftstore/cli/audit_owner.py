"""`raftstore audit owner` reports who owned a session at a given time."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click

from raftstore.audit.addresses import about_address
from raftstore.audit.search import OwnerFound
from raftstore.cli.audit_verify import trail_options
from raftstore.cli.exits import DEGRADED, Failure
from raftstore.cli.output import show
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import Target, output_option
from raftstore.manage.audit.owner import find_owner
from raftstore.ownership.previous_owner import previous_owner_in
from raftstore.system.time_options import PastTime
from raftstore.system.times import format_time

_WHY = {
    "SessionCreated": "it was created there",
    "Revived": "it was created there again",
    "TRANSFER": "{detail} handed it over",
    "SessionAdmitted": "{detail} handed it over",  # This and the next come from sticky nodes in data format 1.
    "RECLAIMED": "{detail} never received it",
    "FAILOVER": "{previous} had no lease",
    "AUTOMATIC_FAILOVER": "{previous} had no lease",
}


@click.command()
@click.argument("session_id", metavar="SESSION")
@click.argument("files", nargs=-1, type=TypedPath(path_type=Path))
@click.option("--at", "at_ms", type=PastTime(), default="now", help='Such as "2026-12-17 03:12" or "2h ago".')
@trail_options("Search only this node's files. [default: all nodes]", output_option)
def owner(target: Target, session_id: str, files: tuple[Path, ...], at_ms: int, through_api: bool | None) -> None:
    """Show which node owned a session at a given time, since when and why, and the client's address.

    Like `audit verify`, this reads the audit files on this machine if there are any, and otherwise asks all nodes. The
    exit status is 1 if the files have no answer, their hash chain is broken, or nodes contradict each other. It is 6 if
    there is an answer, but a node is unreachable or has damaged files, or no second node confirms it.

    Asking the nodes needs only the role read, and room for copies of their files in TMPDIR.

    \b
      raftstore audit owner alice --at "2026-12-17 03:12"
      raftstore audit owner alice --at 2h --api
      raftstore audit owner alice --at "2026-12-17 03:12" collected/vpn-1 collected/vpn-2
    """
    result = find_owner(target, session_id, at_ms, files, through_api=through_api)
    found = result.found
    answer = _answer(session_id, at_ms, found, format_time)
    in_seconds = partial(format_time, timespec="seconds")  # Programs find the milliseconds in the events.
    body = {"answer": _answer(session_id, at_ms, found, in_seconds), **found._asdict()}
    body["remote"] = (found.last or {}).get("remote") or None
    body |= {"agree": result.agree, "remarks": result.remarks}
    if found.last is None:
        raise Failure(" ".join([answer, *result.remarks]), body=body)
    lines = [answer]
    if result.through_api:
        names = ", ".join(result.agree)
        lines.append(f"{names} agree." if len(result.agree) > 1 else f"Only {names} confirms this.")
    if result.through_api or result.has_damage:
        lines += result.remarks
    show(target.output, body, *lines)
    if result.is_partial:
        raise Failure("Not all nodes have confirmed this answer.", DEGRADED)


def _answer(session_id: str, at_ms: int, found: OwnerFound, when: Callable[[int], str]) -> str:
    """Return the answer as one sentence, followed by one for each caveat."""
    at = when(at_ms)
    last = found.last
    event = found.since or found.last
    later = found.later
    if last is None or event is None:
        notes = [f"These files do not say who owned {session_id} at {at}, because they contain no earlier event for it"]
    else:
        whom = last["owner"]
        why = _WHY.get(event["reason"] or event["event"], "of an event that is missing here")
        if last["to_state"] == "TERMINATED":
            whom = "Nobody"
            event = last
            why = "it had ended ({reason})"
        why = why.format_map({**event, "previous": previous_owner_in(event) or "its previous owner"})
        text = f"{whom} owned {session_id} at {at}, since {when(event['wall_ms'])}, because {why}"
        asked = f", asked by {who_asked(event)}" if who_asked(event) else ""
        notes = [f"{text}{asked} (event {event['number']}, chain head {event['head']})"]
        notes.append(about_address(last))
        if last["to_state"] == "FROZEN":
            notes.append("It was being moved at that moment, so no node could act for it")
        elif later and later["reason"] in ("FAILOVER", "AUTOMATIC_FAILOVER"):
            taken = f"{later['owner']} took it over at {when(later['wall_ms'])}"
            notes.append(f"{taken}, because {whom} had lost its lease some time earlier")
    for gap in found.gaps:
        missing = f"Events {gap['from']} to {gap['to']} are missing here, and could change the answer"
        time = f", at {when(gap['wall_ms'])}" if gap["wall_ms"] else ""  # Only an event that is there has one.
        ends = f"The files end with event {gap['number']}{time}"
        notes.append(missing if gap["to"] else ends)
    return " ".join(f"{note}." for note in notes)


def who_asked(event: dict[str, Any]) -> str:
    """Return who requested an event, and through which node."""
    return " through ".join(str(event[key]) for key in ("asked_by", "node") if event.get(key))
