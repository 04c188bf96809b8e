"""Did the handles of `SessionHost` and `WorkerHost` keep their guarantees?

A server in the simulator records these events. Each value names its `handle`, and the order of the history is exact.

    handle_opened    the server received it: whether it is `live`, its `state_version` and `binding`, and the `cluster`
                     and `incarnation` of the node's process. A `worker` also names itself, and the session's `life`.
                     `has_on_release` and `release_veto` are the server's options.
    handle_turned    its truth value changed to `live`, or its process died. `is_drained` refers to its node.
    handle_ended     `wait_ended` has returned this `reason`
    handle_lingers   it is false and has not ended, although its process has run for `false_ms` since
    handle_release   `on_release` was called: its `outcome` (ok, fail or null), `until` when it ran, its last `value`
    handle_lapsed    its worker missed its deadline, disconnected or died, for the first time since it got this handle
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from jepsen_like.checkers.verdict import Errors, Verdict
from jepsen_like.history import Event, Finals

NAME = "handles"
TWO_LIVE = "two handles of one session were live at once"
TRUE_AGAIN = "a handle that was false turned true again"
NEVER_ENDED = "a handle was false and did not end"
WRONG_RELEASE = "on_release did not run once, between the end of a handle and the next one"
LOST_WITHOUT_CAUSE = "a worker that had kept its deadline was given up"
# A handle whose TTL has expired ends with the sweep, or else when its node's lease lapses.
RELEASE_MAX_NS = 3_000_000_000  # the documented timeout of `on_release`
END_SLACK_MS = 5_000


@dataclass
class Handle:
    """All events of one handle."""

    opened: Event
    turned_false: Event | None = None
    lapsed: Event | None = None
    reason: str | None = None
    releases: list[Event] = field(default_factory=list)
    # `handle_writes.py` explains these.
    saves: list[Event] = field(default_factory=list)
    logouts: list[Event] = field(default_factory=list)
    due: Event | None = None

    @property
    def was_live(self) -> bool:
        return bool(self.opened["value"]["live"])

    @property
    def server(self) -> str:
        """The process that holds the handle."""
        return str(self.opened["value"].get("worker") or self.opened["value"]["incarnation"])

    def has_lapsed_by(self, event: Event) -> bool:
        """Whether its worker had missed its deadline by then. The node need not wait for such a worker."""
        return self.lapsed is not None and self.lapsed["time"] <= event["time"]

    def __str__(self) -> str:
        return f"handle {self.opened['value']['handle']} of {self.opened['key']} (event {self.opened['index']})"


def handles_of(history: Sequence[Event]) -> dict[str, Handle]:
    """Return the handles by name, in the order in which they were opened."""
    handles: dict[str, Handle] = {}
    for event in history:
        if not event["f"].startswith(("handle_", "host_save", "host_logout", "host_due")):
            continue
        value = event["value"]
        handle = handles.setdefault(value["handle"], Handle(event))
        if value.get("live") is False:
            handle.turned_false = handle.turned_false or event
        elif event["f"] == "handle_ended":
            handle.reason = value["reason"]
        elif event["f"] == "handle_lapsed":
            handle.lapsed = event
        elif event["f"] == "handle_release":
            handle.releases.append(event)
        elif event["f"] == "host_save":
            handle.saves.append(event)
        elif event["f"] == "host_logout":
            handle.logouts.append(event)
        elif event["f"] == "host_due":
            handle.due = event
    return handles


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check all handles."""
    errors = Errors(TWO_LIVE, TRUE_AGAIN, NEVER_ENDED, WRONG_RELEASE, LOST_WITHOUT_CAUSE)
    handles = handles_of(history)
    timeout_ms = int(test.get("lease_ttl_ms", 0)) + END_SLACK_MS
    live: dict[str, dict[str, Handle]] = {}  # by session and name
    for event in history:
        if not event["f"].startswith("handle_"):
            continue
        value, others = event["value"], live.setdefault(event["key"], {})
        handle = handles[value["handle"]]
        if value.get("live"):
            for other in others.values():
                errors.add(TWO_LIVE, f"{other} and {handle} are both live at event {event['index']}")
            if event["f"] == "handle_turned":
                errors.add(TRUE_AGAIN, f"{handle} is true again at event {event['index']}")
            others[value["handle"]] = handle
        elif value.get("live") is False:
            others.pop(value["handle"], None)
        elif value["handle"] in others:
            errors.add(TRUE_AGAIN, f"{handle} is still true at event {event['index']} ({event['f']})")
        elif value.get("reason") == "WORKER_LOST" and handle.was_live and not handle.has_lapsed_by(event):
            errors.add(LOST_WITHOUT_CAUSE, f"{handle} was taken from a worker whose deadline had not passed")
        elif value.get("false_ms", 0) > timeout_ms:
            errors.add(NEVER_ENDED, f"{handle} has been false for {value['false_ms']} ms at event {event['index']}")
    for what in (*_wrong_releases(list(handles.values())), *_early_successors(list(handles.values()))):
        errors.add(WRONG_RELEASE, what)
    return errors.verdict(NAME, {"handles": len(handles)}, not_checked="" if handles else "no handle was recorded")


def _wrong_releases(handles: Sequence[Handle]) -> Iterator[str]:
    """A release is repeated only after a failure, and has run before the process gets the session's next handle."""
    previous: dict[tuple[str, str], Handle] = {}  # by process and session
    for handle in handles:
        if any(map(_has_succeeded_in_time, handle.releases[:-1])):
            yield f"{handle} was released again after on_release had succeeded"
        if len(handle.releases) > 1 and not handle.opened["value"]["release_veto"]:
            yield f"{handle} was released again, although its server has no veto"
        if not handle.was_live:
            continue
        place = (handle.server, handle.opened["key"])
        before, previous[place] = previous.get(place), handle
        if before is not None and not _was_released_by(before, handle.opened["time"]):
            yield f"{handle} was opened before on_release had ended for {before}"


def _early_successors(handles: Sequence[Handle]) -> Iterator[str]:
    """A live session leaves a worker only after `on_release`, or when the worker's deadline has passed."""
    previous: dict[tuple[str, str, int], Handle] = {}  # by cluster, session and life
    for handle in handles:
        opened = handle.opened
        if not handle.was_live or "worker" not in opened["value"]:
            continue
        life = (opened["value"]["cluster"], opened["key"], opened["value"]["life"])
        before, previous[life] = previous.get(life), handle
        if before is not None and not before.has_lapsed_by(opened) and not _was_released_by(before, opened["time"]):
            yield f"{handle} was opened while the worker of {before} was within its deadline and had not released it"


def _has_succeeded_in_time(release: Event) -> bool:
    """A callback that outlasts its timeout has failed, even if it returns in the same instant, as after a pause."""
    return bool(release["value"]["outcome"] == "ok" and release["value"]["until"] < release["time"] + RELEASE_MAX_NS)


def _was_released_by(handle: Handle, time: int) -> bool:
    if not handle.opened["value"]["has_on_release"]:
        return True
    ends = [release["value"]["until"] for release in handle.releases]
    return bool(ends) and all(until is not None and until <= time for until in ends)
