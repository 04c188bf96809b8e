"""Did each `rebind` take effect as its caller was told: once, in order, and only while its handle was the session's?

`linearizable.py` checks what a rebind does to the session.

Besides the events that `handles.py` and `host_rules.py` explain, the simulator records these. All bindings are unique.

    host_rebind   a call of `rebind` on a `handle`: its `binding`, whether the handle `was_live`, its `outcome` (ok,
                  fail or info), and `until` when it ran. After a success the handle `shows` this binding.
    offered       see `../sim/cluster/offers.py`
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

from jepsen_like.checkers.handles import Handle
from jepsen_like.checkers.host_rules import SessionHistory, stories_of
from jepsen_like.checkers.verdict import LOOKED, Comparisons, Finding, Verdict
from jepsen_like.history import Event, Finals

NAME = "rebinds"
WRONG_OUTCOME = "a rebind had another effect than its caller was told"
OUT_OF_ORDER = "a rebind took effect twice, or after a later one"
AFTER_THE_END = "a handle that had ended changed its session's binding"
REPLACED = "a handle that had rebound was replaced without a login or a reconnect"
OVERTAKEN = "a session was offered while a rebind was in flight"


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check the rebinds of all handles. "not checked" if there were none."""
    errors = Comparisons(WRONG_OUTCOME, OUT_OF_ORDER, AFTER_THE_END, REPLACED, OVERTAKEN)
    by_handle: dict[str, list[Event]] = defaultdict(list)
    for event in history:
        if event["f"] == "host_rebind":
            by_handle[event["value"]["handle"]].append(event)
    for story in stories_of(history) if by_handle else ():
        errors.extend(_early_offers(story))
        for handle in story.handles:
            calls = by_handle.get(handle.opened["value"]["handle"], [])
            stored = _stored(story, calls)
            errors.extend((*_outcomes(calls, stored), *_order(stored), *_late(story, handle, stored)))
            errors.extend(_replacement(story, handle) if calls else ())
    count = sum(map(len, by_handle.values()))
    return errors.verdict(NAME, {"rebinds": count}, not_checked="no rebind was recorded")


def _stored(story: SessionHistory, calls: Sequence[Event]) -> list[tuple[Event, Event]]:
    """Return each transition that has stored the binding of one of these calls, with that call."""
    by_binding = {call["value"]["binding"]: call for call in calls}
    changes = (one for one in story.transitions if one["value"]["event"] == "Rebound")
    return [(one, by_binding[binding]) for one in changes if (binding := one["value"]["detail"]) in by_binding]


def _outcomes(calls: Sequence[Event], stored: Sequence[tuple[Event, Event]]) -> Iterator[Finding]:
    """A success has stored and shows its own binding, or that of a later call. A failure never stores its own."""
    for call in calls:
        fields = call["value"]
        yield WRONG_OUTCOME, LOOKED
        if fields["outcome"] == "ok":
            by_then = (cause for change, cause in stored if change["time"] <= fields["until"])
            if fields["shows"] not in {
                cause["value"]["binding"] for cause in by_then if cause["index"] >= call["index"]
            }:
                yield WRONG_OUTCOME, f"{_words(call)} succeeded, but its handle shows {fields['shows']}"
        elif fields["outcome"] == "fail" and any(cause is call for _, cause in stored):
            yield WRONG_OUTCOME, f"{_words(call)} was refused, but took effect"


def _order(stored: Sequence[tuple[Event, Event]]) -> Iterator[Finding]:
    for (_, earlier), (_, later) in pairwise(stored):
        yield OUT_OF_ORDER, LOOKED
        if later["index"] <= earlier["index"]:
            yield OUT_OF_ORDER, f"{_words(later)} took effect after {_words(earlier)}"


def _late(story: SessionHistory, handle: Handle, stored: Sequence[tuple[Event, Event]]) -> Iterator[Finding]:
    for change, call in stored:
        yield AFTER_THE_END, LOOKED
        if not call["value"]["was_live"]:
            yield AFTER_THE_END, f"{_words(call)} took effect, although its handle had ended before the call"
        elif any(_version(handle.opened) < _version(made) < _version(change) for made in story.made):
            yield AFTER_THE_END, f"{_words(call)} replaced the binding of a later handle"


def _replacement(story: SessionHistory, handle: Handle) -> Iterator[Finding]:
    """Only a call that has not had a definite answer yet can replace a handle."""
    yield REPLACED, LOOKED
    if handle.reason == "REPLACED" and (end := handle.ended_at_node) is not None:
        begun = (call["value"] for call in story.calls if call["index"] < end["index"])
        if not any(call["outcome"] == "info" or end["time"] <= call["until"] for call in begun):
            yield REPLACED, f"{handle} ended with REPLACED (event {end['index']}), although no call was in flight"


def _early_offers(story: SessionHistory) -> Iterator[Finding]:
    for offer in story.offers:
        yield OVERTAKEN, LOOKED
        age_ms = offer["value"]["rebind_in_flight_ms"]
        # Allowed by docs/reference/hosts.md, "While a session is released": "The owner first waits for a save or a
        # rebind that is in flight, for up to `timing.op_timeout_ms`."
        if age_ms is not None and age_ms < offer["value"]["op_timeout_ms"]:
            yield OVERTAKEN, f"{offer['key']} was offered (event {offer['index']}) {age_ms} ms into a rebind"


def _version(event: Event) -> int:
    return int(event["value"]["state_version"])


def _words(call: Event) -> str:
    return f"the rebind of {call['key']} to {call['value']['binding']} (event {call['index']})"
