"""Reads the audit events of a session for people."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftstore.gateway_names import NOWHERE

Event = Mapping[str, Any]


def is_takeover(event: Event) -> bool:
    """Whether a node has taken the session from an owner whose lease had ended."""
    return event["event"] == "OwnerChanged" and event["reason"] in ("FAILOVER", "AUTOMATIC_FAILOVER")


def address_in(event: Event) -> str | None:
    """Return from where the client was connected. Most events do not tell it, and a setting leaves it out of all."""
    address: str | None = event.get("remote")
    return None if address == NOWHERE.remote else address


def describe(event: Event) -> str:
    """Say in words what has happened to a session."""
    owner = event["owner"]
    reason = event["reason"]
    detail = event["detail"]
    match event["event"]:
        case "SessionCreated":
            text = f"begins at {owner}"
        case "Revived":
            text = f"begins again at {owner}"
        case "Reattached":
            text = f"its client is at {owner}"
        case "Detached":
            text = f"its client has left {owner} ({reason})"
        case "Frozen":
            text = f"{owner} stops acting for it and hands it to {detail} ({reason})"
        case "OwnerChanged" if reason == "TRANSFER":
            text = f"moves from {detail} to {owner}"
        case "OwnerChanged":
            text = f"{owner} takes it over, because its owner was gone"
        case "Resumed":
            text = f"{owner} takes it up"
        case "Terminated" | "Expired":
            text = f"ends ({reason or 'its time is over'})"
        case "Refused":
            text = f"{event['op']} at {event['node']} is refused: {reason}"
        case other:
            text = f"{other} at {owner}"
    if address := address_in(event):
        text = f"{text}, from {address}"
    return f"{text}, asked by {event['asked_by']}" if event["asked_by"] else text
