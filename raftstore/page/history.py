"""Describes a session's audit events in plain English."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from raftstore.audit.search import entries_changed_by
from raftstore.ownership.previous_owner import previous_owner_in
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, LABELS
from raftstore.wireguard.clients.expiry import EXPIRED, EXPIRES

Event = Mapping[str, Any]

_BESIDE_ENTRY = {LABELS: "its label changes", EXPIRES: "its expiry date changes", EXPIRED: "its expiry date changes"}
_PREFIXES = (CLIENTS, DISABLED, *_BESIDE_ENTRY)


def is_takeover(event: Event) -> bool:
    """Whether a node took the session from an owner whose lease had expired."""
    return event["event"] == "OwnerChanged" and event["reason"] in ("FAILOVER", "AUTOMATIC_FAILOVER")


def address_in(event: Event) -> str | None:
    """Return the client's address. Most events do not include it, and a setting omits it from all of them."""
    address: str | None = event.get("remote")
    return None if address == NOWHERE.remote else address


def describe(events: Iterable[Event], session_id: str, *, is_whole: bool) -> Iterator[tuple[int, str]]:
    """Yield the time and the words for each event of a session and of its client, oldest first.

    The trail names only the entries that were written, so it takes the earlier events to recognize an addition.
    """
    exists = False if is_whole else None
    for event in events:
        changed = entries_changed_by(event)
        own = {prefix: changed[prefix + session_id] for prefix in _PREFIXES if prefix + session_id in changed}
        text = _about_client(own, exists) if changed else _about_session(event)
        if CLIENTS in own or DISABLED in own:
            exists = own.get(CLIENTS, False) or own.get(DISABLED, False)
        yield event["wall_ms"], f"{text}, asked by {event['asked_by']}" if event["asked_by"] else text


def _about_client(written: Mapping[str, bool], existed: bool | None) -> str:
    """Describe a change of the shared table. `written` is True for each prefix that was set, and False if deleted."""
    match written.get(CLIENTS), written.get(DISABLED):
        case True, False:
            return "is enabled"
        case False, True:
            return "expires" if written.get(EXPIRED) else "is disabled"
        case (False, _) | (_, False):
            return "is removed"
        case None, None:
            found = dict.fromkeys(words for prefix, words in _BESIDE_ENTRY.items() if prefix in written)
            return ", and ".join(found) or "its entry in the shared table changes"
    if existed is None:
        return "is added or changed"
    return "its keys, addresses or access list change" if existed else "is added"


def _about_session(event: Event) -> str:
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
        case "Rebound":
            text = f"its client reaches {owner} over a new binding"
        case "Detached":
            text = f"its client has left {owner} ({reason})"
        case "Frozen":
            text = f"{owner} stops acting for it and hands it to {detail} ({reason})"
        case "OwnerChanged" if reason == "TRANSFER":
            text = f"moves from {detail} to {owner}"
        case "OwnerChanged":
            text = f"{owner} takes it over, because {previous_owner_in(event) or 'its owner'} had no lease"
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
    address = address_in(event)
    return f"{text}, from {address}" if address else text
