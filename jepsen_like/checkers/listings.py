"""Did each listing of a host show the sessions as they were, at some time during the call?

The check fails in these cases:

- It shows a session as it was before a change that had been committed when the call began.
- It shows a session that has ended.
- It lacks a session whose handle was live throughout the call, or says that its owner is lost.

Besides the events that `handles.py` and `host_rules.py` explain, the simulator records this one:

    host_listed   a listing of the ids with this `prefix` has ended without an error. It began before the event with the
                  index `began`. `sessions` has the `state`, the `state_version` and `is_owner_lost` of each one.
                  All servers have just polled their handles. Its node has applied the log up to `cluster_ms`, and its
                  state `is_corrupted` from a fault `rot` until the node gets an empty disk.
    host_made     its node's estimate of cluster time was `behind_ms` behind the leader's

Each exemption quotes the manual.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Any

from jepsen_like.checkers.handles import Handle
from jepsen_like.checkers.host_rules import SessionHistory, stories_by_session
from jepsen_like.checkers.verdict import LOOKED, Comparisons, Finding, Verdict
from jepsen_like.history import Event, Finals

NAME = "listings"
STALE = "a listing showed a session as it was before the call"
ENDED = "a listing showed a session that had ended"
MISSING = "a listing lacked a session that was being served"
NOT_LOST = "a listing called the owner of a live handle lost"

CLOCKS_APART_NS = 100_000_000  # Each node estimates cluster time, so two may see an expiry this far apart.


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check all recorded listings. "not checked" if there are none."""
    errors = Comparisons(STALE, ENDED, MISSING, NOT_LOST)
    listings = [event for event in history if event["f"] == "host_listed"]
    faults = [event for event in history if event["f"] == "fault" and isinstance(event["value"], Mapping)]
    for (cluster, key), story in stories_by_session(history).items() if listings else ():
        for listing in listings:
            is_asked = cluster == listing["value"]["cluster"] and key.startswith(listing["value"]["prefix"])
            if is_asked and not _has_rotted(listing, key, faults):
                errors.extend(_findings(listing, key, story))
    return errors.verdict(NAME, {"listings": len(listings)}, not_checked="no listing was recorded")


def _findings(listing: Event, key: str, story: SessionHistory) -> Iterator[Finding]:
    words = f"the listing at {listing['node']} (event {listing['index']})"
    shown = listing["value"]["sessions"].get(key)
    if shown is not None:
        before = (one for one in story.transitions if one["index"] < listing["value"]["began"])
        version = max((one["value"]["state_version"] for one in before), default=0)
        yield STALE, LOOKED
        yield ENDED, LOOKED
        if shown["state_version"] < version:
            yield STALE, f"{words} showed {key} at version {shown['state_version']}, although it had reached {version}"
        if shown["state"] == "TERMINATED":
            yield ENDED, f"{words} showed {key}, which had ended"
    for handle in story.handles:
        is_over = _has_ended(story, handle, listing) or _is_expiring(story, handle, listing)
        if _was_live_throughout(handle, listing) and not is_over:
            yield MISSING, LOOKED
            yield NOT_LOST, LOOKED
            if shown is None:
                yield MISSING, f"{words} lacked {key}, although {handle} was live"
            elif shown["is_owner_lost"]:
                yield NOT_LOST, f"{words} called the owner of {key} lost, although {handle} was live"


def _was_live_throughout(handle: Handle, listing: Event) -> bool:
    is_live_at_the_end = handle.turned_false is None or handle.turned_false["index"] > listing["index"]
    return handle.was_live and handle.opened["index"] < listing["value"]["began"] and is_live_at_the_end


def _has_ended(story: SessionHistory, handle: Handle, listing: Event) -> bool:
    """Whether the handle's life was terminated before the listing ended. Its owner may not know that yet.

    Allowed by docs/reference/hosts.md, "Ending a session at any node": "`terminate` does not wait for that."
    """
    return any(
        one["value"]["to_state"] == "TERMINATED"
        and one["index"] < listing["index"]
        and story.life_at(one["value"]["state_version"]) == story.life_of(handle)
        for one in story.transitions
    )


def _is_expiring(story: SessionHistory, handle: Handle, listing: Event) -> bool:
    """Whether the TTL is over, and only the sweep is still to come.

    A slow worker learns that late from its node. An embedded handle stops being live before its node ends it. A node
    that was behind when it bound the session counts the TTL from that much later.

    Allowed by docs/reference/hosts.md, "How long a session lasts": "Every session ends when its TTL expires."
    """
    before = [one["value"] for one in story.transitions if one["index"] < listing["index"]]
    after = [one["value"] for one in story.transitions if one["index"] > listing["index"]]
    ends = [end for end in (handle.ended_at_node, handle.turned_false) if end is not None]
    if not ends or not before or not after:
        return False
    behind_ms = next((one["value"].get("behind_ms", 0) for one in story.made if one["index"] == handle.made), 0)
    has_ended = min(end["time"] for end in ends) <= listing["time"] + CLOCKS_APART_NS + behind_ms * 1_000_000
    is_due = before[-1].get("expires_at_ms", inf) <= listing["value"].get("cluster_ms", 0)
    is_swept_next = after[0].get("reason") == "TTL_EXPIRED"
    return bool(has_ended and is_due and is_swept_next)


def _has_rotted(listing: Event, key: str, faults: Sequence[Event]) -> bool:
    """Whether the node's copy of the session is corrupted.

    Allowed by docs/concepts/never-two.md, "Assumptions": "Memory is not corrupted, or the next comparison detects it."
    """
    rots = (fault for fault in faults if fault["value"].get("kind") == "rot" and fault["index"] < listing["index"])
    is_hit = any(rot["value"]["detail"] == f"{key} at {listing['node']}" for rot in rots)
    return is_hit and bool(listing["value"]["is_corrupted"])
