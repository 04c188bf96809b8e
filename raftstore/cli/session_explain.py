"""The output of `raftstore session explain`."""

from typing import Any

from rich.table import Table

from raftstore.cli.audit_owner import who_asked
from raftstore.cli.output import show, table_of, table_of_one
from raftstore.manage.audit.moves import Move, Moves
from raftstore.manage.explaining import Service
from raftstore.ownership.events import time_of
from raftstore.status import Explanation, SessionJson
from raftstore.system.times import format_time

_WHY = {
    "DRAIN": "{previous} was drained",
    "FAILOVER": "{previous} had no lease",
    "AUTOMATIC_FAILOVER": "{previous} had no lease, and the takeover was automatic",
    "NEW_LOGIN": "a new login at {owner}",
}


def show_explanation(output: str, found: Explanation, state: SessionJson, service: Service, moves: Moves) -> None:
    """Print the state of a session, and its last moves."""
    shown = [_as_json(move) for move in moves.last]
    parts: list[str | Table] = [_about_state(found, state, service, moves)]
    if shown:
        rows = [(format_time(one["wall_ms"]), one["from"], one["to"], one["why"]) for one in shown]
        parts += ["", table_of(("MOVED", "FROM", "TO", "WHY"), rows)]
    if moves.lacking or not shown:
        parts += ["", moves.lacking or "It has never moved."]
    body = {**found, "owned_since_ms": moves.owned_since_ms, "moves": shown, "moves_lacking": moves.lacking}
    show(output, body, *parts)


def _about_state(found: Explanation, state: SessionJson, service: Service, moves: Moves) -> Table:
    why = f" ({state['reason']})" if state.get("reason") else ""
    verdict = found.get("reattach_here")
    if found.get("reason"):
        verdict = f"{verdict}: {found['reason']}"
    detail = found.get("detail")
    since = f"log index {found.get('owned_since_index')}"
    return table_of_one(
        [
            ("session", state["session_id"]),
            ("state", f"{state['state']}{why}, version {state['state_version']}"),
            ("owner", f"{state['owner']}, epoch {state['epoch']}"),
            *([("served by", service.served_by)] if service.served_by else []),
            *([("owner's address", found["owner_address"])] if "owner_address" in found else []),
            ("owner since", since if moves.owned_since_ms is None else f"{format_time(moves.owned_since_ms)}, {since}"),
            ("preferred owner", state.get("preferred_owner")),
            ("reattach here", f"{verdict} ({detail})" if detail else verdict),
            ("asked", f"{found.get('node')}, whose replica is at log index {found.get('replica_index')}"),
        ]
    )


def _as_json(move: Move) -> dict[str, Any]:
    event = move.event
    return {
        "from": move.previous_owner,
        "to": event["owner"],
        "time": time_of(event["wall_ms"]),
        "wall_ms": event["wall_ms"],
        "reason": move.reason,
        "why": _why(move),
        "asked_by": event.get("asked_by"),
        "number": event["number"],
    }


def _why(move: Move) -> str:
    event = move.event
    previous = move.previous_owner or "its previous owner"
    if event["op"] == "take":
        why = f"its client reconnected at {event['owner']}"
        why += f" after {previous} began to drain" if move.follows_drain else ""
        why += "" if move.reason == "TRANSFER" else f", and {previous} had no lease"
    else:
        template = _WHY.get(move.reason, "{previous} handed it over ({reason})")
        why = template.format(previous=previous, owner=event["owner"], reason=move.reason)
    return f"{why}, asked by {who_asked(event)}" if event.get("asked_by") else why
