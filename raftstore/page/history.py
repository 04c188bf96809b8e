"""Describes a session's audit events in plain English."""

from collections.abc import Mapping
from typing import Any

from raftstore.protocol.gateway_names import NOWHERE

Event = Mapping[str, Any]


def is_takeover(event: Event) -> bool:
    """Whether a node took the session from an owner whose lease had expired."""
    return event["event"] == "OwnerChanged" and event["reason"] in ("FAILOVER", "AUTOMATIC_FAILOVER")


def address_in(event: Event) -> str | None:
    """Return the client's address. Most events do not include it, and a setting omits it from all of them."""
    address: str | None = event.get("remote")
    return None if address == NOWHERE.remote else address


def describe(event: Event) -> str:
    """Describe what happened to a session."""
    owner = event["owner"]
    reason = event["reason"]
    detail = event["detail"]
    match event["event"]:
        case "SessionCreated":
            text = f"is created at {owner}"
        case "Revived":
            text = f"is revived at {owner}"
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
        case "Thawed" if event["op"] == "keep":
            text = f"{owner} keeps it, because nobody has taken it after its release"
        case "Resumed":
            text = f"{owner} resumes it"
        case "Terminated" | "Expired":
            text = f"ends ({reason or 'it expired'})"
        case "Refused":
            text = f"{event['op']} at {event['node']} is refused: {reason}"
        case other:
            text = f"{other} at {owner}"
    if address := address_in(event):
        text = f"{text}, from {address}"
    return f"{text}, asked by {event['asked_by']}" if event["asked_by"] else text
