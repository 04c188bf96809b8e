"""Did each call of `end` return only when nobody could serve its life any more, and leave later lives alone?

The check fails in these cases:

- When the call returns, a handle of the life that it found, or of an earlier one, is live. Or one becomes live later.
- The call returns although that life goes on, or its result is wrong.
- The call terminates a later life, whatever its outcome. `host_rules.py` checks that it ends no handle of one.
- The call ends the handle of a later life, or a reconnect takes a session that was released only to be ended.
- The call terminates a session before `on_release` has succeeded, although it has no `force`.

Besides the events that `handles.py` and `host_rules.py` explain, the simulator records these two:

    host_call     a `call` of end, and whether it has `force`. It `ends_with` a reason that no other call has. Its first
                  `read` has found this version, or 0 without a record, and whether the session `was_living`.
                  `asked` has the owner and the deadline of each of its requests for a hand-over. A call that got a
                  `Session` has `verified`, as a reconnect does. That life then counts as the one that it found.
    end_returned  the call that `ends_with` this reason returns `had_session`. All servers have just polled their
                  handles.

Each exemption quotes the manual.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jepsen_like.checkers.handles import Handle, has_let_go_by
from jepsen_like.checkers.host_rules import SessionHistory, is_end, stories_of
from jepsen_like.checkers.verdict import LOOKED, Comparisons, Finding, Verdict
from jepsen_like.history import Event, Finals

NAME = "ends"
STILL_LIVE = "a handle was live after end had returned"
LATER_LIFE = "end terminated a later life than the one that it found"
GOES_ON = "end returned although the life went on"
NOT_RELEASED = "end terminated a session without its release"
LIVES_ON = "a session that was released for an end was taken by a reconnect"
WRONG_RESULT = "end said wrongly whether there was a session"


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check all recorded calls of `end`. "not checked" if there are none."""
    errors = Comparisons(STILL_LIVE, LATER_LIFE, GOES_ON, NOT_RELEASED, LIVES_ON, WRONG_RESULT)
    returns = {event["value"]["ends_with"]: event for event in history if event["f"] == "end_returned"}
    faults = [event for event in history if event["f"] == "fault" and isinstance(event["value"], Mapping)]
    stories = stories_of(history)
    calls = [(story, call) for story in stories for call in story.calls if is_end(call)]
    for story in stories:
        errors.extend(_releases_for_ends(story))
    for story, call in calls:
        errors.extend(_terminations(story, call))
        errors.extend(_kicks(story, call))
        returned = returns.get(call["value"]["ends_with"])
        if returned is not None and not _has_rotted(call, returned, faults):
            errors.extend(_survivors(story, call, returned, stories))
            errors.extend(_result(story, call, returned))
    stats = {"calls": len(calls), "returns": len(returns)}
    return errors.verdict(NAME, stats, not_checked="no call of end was recorded")


def _survivors(
    story: SessionHistory, call: Event, returned: Event, stories: Sequence[SessionHistory]
) -> Iterator[Finding]:
    """No handle that the call covers is live at its return, or afterwards."""
    for handle in _covered(story, call, stories):
        yield STILL_LIVE, LOOKED
        if handle.was_live and (handle.turned_false is None or handle.turned_false["index"] > returned["index"]):
            how = "became live after" if handle.opened["index"] > returned["index"] else "was still live when"
            yield STILL_LIVE, f"{handle} {how} {_words(call)} had returned (event {returned['index']})"


def _covered(story: SessionHistory, call: Event, stories: Sequence[SessionHistory]) -> Iterator[Handle]:
    """Yield the handles of the life that was found and of earlier ones, also those from a lost cluster.

    A cluster that is restored afterwards may have the life again.

    Allowed by docs/concepts/special-cases.md, "Restored clusters": "After `raftstore recover` or `snapshot restore`,
    it is unknown what the old cluster last acknowledged."
    """
    found = story.found_life(call)
    yield from (handle for handle in story.handles if story.life_of(handle) <= found)
    elsewhere = (handle for other in stories if other is not story for handle in other.handles)
    yield from (handle for handle in elsewhere if handle.opened["key"] == call["key"] and handle.made < call["index"])


def _result(story: SessionHistory, call: Event, returned: Event) -> Iterator[Finding]:
    """The life is over when the call returns. The result is True if the call has ended it, and False if it was over."""
    found, had_session = story.found_life(call), returned["value"]["had_session"]
    own = [one for one in story.transitions if one["index"] < returned["index"] and _life(story, one) == found]
    end = next((one for one in own if one["value"]["to_state"] == "TERMINATED"), None)
    yield GOES_ON, LOOKED
    yield WRONG_RESULT, LOOKED
    if end is None and (own or story.was_living(call)):
        yield GOES_ON, f"{_words(call)} returned, but the life that began at version {found} had not ended"
    elif had_session and (end is None or end["index"] < call["index"]):
        yield WRONG_RESULT, f"{_words(call)} returned True, although the id had no life"
    elif not had_session and end is not None and end["value"]["reason"] == call["value"]["ends_with"]:
        yield WRONG_RESULT, f"{_words(call)} returned False, although it had terminated the session"


def _terminations(story: SessionHistory, call: Event) -> Iterator[Finding]:
    """A call terminates only the life that it found, and only after the release of its last handle."""
    for end in (one for one in story.transitions if one["value"]["reason"] == call["value"]["ends_with"]):
        life, found = _life(story, end), story.found_life(call)
        yield LATER_LIFE, LOOKED
        if life != found:
            yield LATER_LIFE, f"{_words(call)} found the life of version {found}, but terminated that of version {life}"
        # Allowed by docs/reference/hosts.md, "Ending a session at any node": "It ends the session from another node,
        # and waits a lease."
        if call["value"]["force"] and end["value"]["detail"] == "OPERATOR":
            continue
        last = max((one for one in story.handles if story.life_of(one) == life), key=lambda one: one.made, default=None)
        if last is None:
            continue
        yield NOT_RELEASED, LOOKED
        if not has_let_go_by(last, end):
            what = f"{_words(call)} terminated the session (event {end['index']})"
            yield NOT_RELEASED, f"{what} before {last} was released"


def _kicks(story: SessionHistory, call: Event) -> Iterator[Finding]:
    """Only a handle of the life that the call has found, or of an earlier one, hears its reason."""
    for handle in (one for one in story.handles if one.reason == call["value"]["ends_with"]):
        yield LATER_LIFE, LOOKED
        if story.life_of(handle) > story.found_life(call):
            yield LATER_LIFE, f"{_words(call)} ended {handle}, which belongs to a later life"


def _releases_for_ends(story: SessionHistory) -> Iterator[Finding]:
    """A program may discard a session's state when it hears of an end, so no reconnect may use that release."""
    for offer in (one for one in story.offers if one["value"]["is_for_end"]):
        yield LIVES_ON, LOOKED
        version = offer["value"]["state_version"]
        is_only_offer = sum(one["value"]["state_version"] == version for one in story.offers) == 1
        for taken in (one["value"] for one in story.transitions if one["value"]["state_version"] == version + 1):
            if is_only_offer and (taken["op"], taken["reason"]) == ("take", "TRANSFER"):
                yield LIVES_ON, f"{offer['key']} was released for an end (event {offer['index']}), but lives on"


def _has_rotted(call: Event, returned: Event, faults: Sequence[Event]) -> bool:
    """Whether the node's copy of the session was corrupted during the call. It then looks like a later life.

    Allowed by docs/concepts/never-two.md, "Assumptions": "Memory is not corrupted, or the next comparison detects it."
    """
    rots = (fault for fault in faults if fault["value"].get("kind") == "rot")
    place = f"{call['key']} at {call['node']}"
    return any(rot["value"]["detail"] == place and call["index"] < rot["index"] < returned["index"] for rot in rots)


def _life(story: SessionHistory, transition: Event) -> int:
    return story.life_at(transition["value"]["state_version"])


def _words(call: Event) -> str:
    return f"end of {call['key']} at {call['node']} (event {call['index']})"
