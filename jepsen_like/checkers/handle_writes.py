"""Did the writes of each handle mean what they said: its saves, the last value from its `on_release`, and its logout?

Besides the events that `handles.py` and `host_rules.py` explain, the simulator records these. All values are unique.

    host_save    a call of `save` on a `handle`: its `value`, its `outcome` (ok, fail or info) and `until` when it ran
    host_logout  the same for `logout`, with the `reason` of a failure
    host_due     the node of this `handle` has had ample time to save its last value: since `on_release` returned, it
                 has long been healthy and has never lost its connection to the server
    host_made    a node made a handle at this `state_version` in this `cluster`. A paused worker may never see it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jepsen_like.checkers.handles import Handle
from jepsen_like.checkers.host_rules import BIRTHS, Finding, SessionHistory, stories_of
from jepsen_like.checkers.lost_owners import ends_its_session
from jepsen_like.checkers.verdict import Errors, Verdict
from jepsen_like.history import Event, Finals

NAME = "handle_writes"
OUT_OF_ORDER = "an older value replaced a newer one"
WRONG_OUTCOME = "a save reported the wrong outcome"
VALUE_LOST = "the last value that on_release returned was lost"
STILL_ALIVE = "a logout reported the end of a life that went on"

BETWEEN_BINDINGS = ("Renewed", "ValueChanged", "Detached")
HANDS_ON = ("freeze", "reconnect")
BY_CHOICE = ("MOVED", "REPLACED", "DETACHED")  # end reasons after which the node must save the last value


class Write(NamedTuple):
    """A value that a server has saved, or has returned from `on_release`."""

    handle: Handle
    call: Event

    @property
    def rank(self) -> tuple[int, int]:
        """Its place in the order in which writes must take effect."""
        return self.handle.opened["index"], self.call["index"]

    def __str__(self) -> str:
        return f"{self.call['value']['value']} (event {self.call['index']}) of {self.handle}"


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check the writes of all handles. "not checked" if there are no handles."""
    errors = Errors(OUT_OF_ORDER, WRONG_OUTCOME, VALUE_LOST, STILL_ALIVE)
    faults = [event for event in history if event["f"] == "fault" and isinstance(event["value"], Mapping)]
    rots = [fault for fault in faults if fault["value"].get("kind") == "rot"]
    losses = list(filter(ends_its_session, history))
    stories = [story for story in stories_of(history) if story.handles]
    for story in stories:
        saved = _saved(story)
        findings = (
            *_order(story, saved),
            *_outcomes(story, saved),
            *_overtaken_last_values(story, saved, rots),
            *_overdue_last_values(story, saved, rots, losses),
            *_logouts(story),
        )
        for kind, what in findings:
            errors.add(kind, what)
    saves = sum(len(handle.saves) for story in stories for handle in story.handles)
    return errors.verdict(NAME, {"saves": saves}, not_checked="" if stories else "no handle was recorded")


def _version(event: Event) -> int:
    return int(event["value"]["state_version"])


def _last_value(handle: Handle) -> str | None:
    return handle.releases[-1]["value"]["value"] if handle.releases else None


def _saved(story: SessionHistory) -> list[tuple[Event, Write]]:
    """Return each transition that stored a handle's value, with the write that it came from."""
    calls = (Write(handle, call) for handle in story.handles for call in (*handle.saves, *handle.releases))
    writes = {write.call["value"]["value"]: write for write in calls if write.call["value"]["value"] is not None}
    changes = (one for one in story.transitions if one["value"]["event"] == "ValueChanged")
    return [(change, writes[value]) for change in changes if (value := change["value"].get("value")) in writes]


def _hides_a_value(story: SessionHistory, call: Event) -> bool:
    """Whether a value was stored after this call that the history does not show."""
    later = (one["value"] for one in story.transitions if one["index"] > call["index"])
    return any(fields["event"] == "ValueChanged" and "value" not in fields for fields in later)


# -- saves -------------------------------------------------------------------------------------------------------------


def _order(story: SessionHistory, saved: Sequence[tuple[Event, Write]]) -> Iterator[Finding]:
    """Writes take effect in the order of their calls, and none after the session was bound for another handle."""
    newest: Write | None = None
    for change, write in saved:
        what = f"version {_version(change)} stores {write}"
        if newest is not None and write.rank < newest.rank:
            yield OUT_OF_ORDER, f"{what}, which is older than {newest}"
        elif (rebound := _rebinding(story, write.handle, change)) is not None:
            yield OUT_OF_ORDER, f"{what}, although version {_version(rebound)} had bound the session again"
        else:
            newest = write


def _rebinding(story: SessionHistory, handle: Handle, change: Event) -> Event | None:
    """Return a transition between the handle and the change that began a life, or that led to another handle."""
    for transition in story.transitions:
        event, version = transition["value"]["event"], _version(transition)
        if event in BETWEEN_BINDINGS or not _version(handle.opened) < version < _version(change):
            continue
        if event in BIRTHS or any(version <= _version(other.opened) < _version(change) for other in story.handles):
            return transition
    return None


def _outcomes(story: SessionHistory, saved: Sequence[tuple[Event, Write]]) -> Iterator[Finding]:
    """A refused save never takes effect. When one succeeds, its value or a later one of its handle is stored."""
    for change, write in saved:
        if write.call["f"] == "host_save" and write.call["value"]["outcome"] == "fail":
            yield WRONG_OUTCOME, f"version {_version(change)} stores {write}, which was refused"
    for handle in story.handles:
        own = [(change["time"], write.call["index"]) for change, write in saved if write.handle is handle]
        for save in handle.saves:
            if save["value"]["outcome"] != "ok":
                continue
            is_stored = any(time <= save["value"]["until"] and index >= save["index"] for time, index in own)
            if not is_stored and not _hides_a_value(story, save):
                yield WRONG_OUTCOME, f"{Write(handle, save)} was acknowledged, but not stored"


# -- last values -------------------------------------------------------------------------------------------------------


def _has_rotted(handle: Handle, until: Event, rots: Sequence[Event]) -> bool:
    """Whether the node's copy of the session was corrupted meanwhile. Then the node cannot recognize its binding."""
    opened = handle.opened
    place = f"{opened['key']} at {opened['node']}"
    return any(rot["value"]["detail"] == place and opened["index"] < rot["index"] < until["index"] for rot in rots)


def _is_between_bindings(by_version: Mapping[int, Event], version: int, last_value: str) -> bool:
    """A late binding has had no handle, so a last value that was not saved before it is still due afterwards."""
    following = by_version.get(version + 1)
    was_late = following is not None and following["value"].get("reason") == "LATE_COMMIT"
    previous = by_version.get(version - 1)
    was_saved = previous is not None and previous["value"].get("value", last_value) == last_value
    return (was_late and not was_saved) or by_version[version]["value"]["event"] in BETWEEN_BINDINGS


def _is_overtaken(handle: Handle, before: Event, saved: Sequence[tuple[Event, Write]]) -> bool:
    """Whether this change is a save of a lost predecessor, which committed after the handle's `on_release` began."""
    is_foreign = any(change is before and write.handle is not handle for change, write in saved)
    return is_foreign and before["index"] > handle.releases[-1]["index"]


def _overtaken_last_values(
    story: SessionHistory, saved: Sequence[tuple[Event, Write]], rots: Sequence[Event]
) -> Iterator[Finding]:
    """A process that ends a handle voluntarily saves its last value before it moves or reconnects the session."""
    by_version = {_version(one): one for one in story.transitions}
    for handle in story.handles:
        last_value = _last_value(handle)
        if last_value is None or handle.reason not in BY_CHOICE:
            continue
        version = _version(handle.opened) + 1
        while version in by_version and _is_between_bindings(by_version, version, last_value):
            version += 1
        leaving, before = by_version.get(version), by_version.get(version - 1)
        if leaving is None or before is None or leaving["value"]["op"] not in HANDS_ON:
            continue
        if leaving["value"]["incarnation"] != handle.opened["value"]["incarnation"] or handle.has_lapsed_by(leaving):
            continue
        if _is_overtaken(handle, before, saved):
            continue
        has_successor = any(handle.opened["index"] < one.opened["index"] < leaving["index"] for one in story.handles)
        found = before["value"].get("value", last_value)
        if found != last_value and not has_successor and not _has_rotted(handle, leaving, rots):
            what = f"{leaving['value']['op']} (event {leaving['index']}) found {found}"
            yield VALUE_LOST, f"on_release returned {last_value} for {handle}, but the {what}"


def _overdue_last_values(
    story: SessionHistory, saved: Sequence[tuple[Event, Write]], rots: Sequence[Event], losses: Sequence[Event]
) -> Iterator[Finding]:
    """However a handle has ended, its node saves the last value as soon as it can, unless the session has changed."""
    for handle in story.handles:
        due, last_value = handle.due, _last_value(handle)
        if due is None or _has_rotted(handle, due, rots) or _has_successor(story, handle, due):
            continue
        if _has_ended_with_owner(handle, due, losses):
            continue
        own = {_version(change) for change, write in saved if write.handle is handle}
        since = [one for one in story.transitions if _version(one) > _version(handle.opened)]
        since = [one for one in since if one["index"] < due["index"]]
        is_unchanged = all(one["value"]["event"] in ("Renewed", "Detached") or _version(one) in own for one in since)
        if is_unchanged and not any(one["value"].get("value") == last_value for one in since):
            yield VALUE_LOST, f"on_release returned {last_value} for {handle}, still unsaved at event {due['index']}"


def _has_ended_with_owner(handle: Handle, until: Event, losses: Sequence[Event]) -> bool:
    """Whether the policy "terminate" has ended the handle's life by then. Its transition may come much later."""
    opened = handle.opened
    return any(loss["key"] == opened["key"] and opened["index"] < loss["index"] < until["index"] for loss in losses)


def _has_successor(story: SessionHistory, handle: Handle, until: Event) -> bool:
    """Whether a node has made a later handle by then. Several handles in a row may have the same version."""
    version = _version(handle.opened)
    made = [_version(one) for one in story.made if one["index"] < until["index"]]
    seen = [_version(one.opened) for one in story.handles if one.opened["index"] <= handle.opened["index"]]
    return max(made, default=0) > version or made.count(version) > seen.count(version)


# -- logouts -----------------------------------------------------------------------------------------------------------


def _logouts(story: SessionHistory) -> Iterator[Finding]:
    """A logout that succeeds, or finds the session ended, leaves no life behind. An expired one awaits the sweep."""
    for handle in story.handles:
        later = [one for one in story.transitions if _version(one) > _version(handle.opened)]
        for logout in handle.logouts:
            fields = logout["value"]
            if fields["outcome"] != "ok" and fields["reason"] != "SESSION_TERMINATED":
                continue
            if any(one["value"]["to_state"] == "TERMINATED" and one["time"] <= fields["until"] for one in later):
                continue
            following = next((one for one in later if one["time"] > fields["until"]), None)
            may_have_expired = following is None or following["value"]["op"] == "sweep"
            if fields["outcome"] == "ok" or not may_have_expired:
                what = f"the logout of {handle} (event {logout['index']}) ended with {fields['reason'] or 'success'}"
                yield STILL_ALIVE, f"{what}, but the session lived on"
