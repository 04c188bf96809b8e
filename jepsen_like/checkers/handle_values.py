"""Was the value of each life a linearizable register? This applies the model in `values.py` to simulated servers.

Besides the events that `handles.py`, `host_rules.py` and `handle_writes.py` explain, the simulator records these:

    host_get   a `get` that has just returned this `value` and `state_version`, and `since` when it ran
    host_set   a low-level `set_value`: its `value`, the `state_version` that it expects, its `outcome` and `until`

`handle_opened` has the `value` with which the handle begins. The `host_call` of a reconnect has its `value` if it
writes one, and the `expected` value if it writes or has `if_unchanged`.

The audit trail names the lives, because a fault of the simulator corrupts `created_at_ms`.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

from jepsen_like.checkers.handles import Handle
from jepsen_like.checkers.host_rules import BIRTHS, SessionHistory, stories_of
from jepsen_like.checkers.values import BEGIN, LOGIN, READ, WRITE, Operation, violations
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals

NAME = "handle_values"
NOT_LINEARIZABLE = "the value of a life was not a linearizable register"
INHERITED = 0  # the life that a restored cluster has taken over from a lost one

Place = tuple[str, str]  # a cluster and a session


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check the values of all sessions. "not checked" if the run has no hosts."""
    direct: dict[Place, list[Event]] = defaultdict(list)
    for event in history:
        if event["f"] in ("host_get", "host_set"):
            direct[_place(event)].append(event)
    operations: dict[Place, list[Operation]] = {}
    for story in stories_of(history):
        for first in (*story.calls, *story.transitions, *story.made)[:1]:
            operations[_place(first)] = list(_operations(story, direct[_place(first)]))
    errors = Comparisons(NOT_LINEARIZABLE)
    for place, own in operations.items():
        errors.looked_for(NOT_LINEARIZABLE, sum(one.kind in (READ, BEGIN) for one in own))  # Only a read can be wrong.
        for what in violations([*own, *_restorable(operations, place)]):
            errors.add(NOT_LINEARIZABLE, what)
    count = sum(map(len, operations.values()))
    return errors.verdict(NAME, {"operations": count}, not_checked="no value was read")


def _place(event: Event) -> Place:
    return event["value"]["cluster"], event["key"]


def _restorable(operations: Mapping[Place, Sequence[Operation]], place: Place) -> Iterator[Operation]:
    """A restore forgets what the lost cluster did last, so an inherited life begins with any one of its values.

    Allowed by docs/concepts/special-cases.md, "Restored clusters": "After `raftstore recover` or `snapshot restore`,
    it is unknown what the old cluster last acknowledged."
    """
    for other, theirs in operations.items():
        if other != place and other[1] == place[1]:
            for write in (one for one in theirs if one.kind in (LOGIN, WRITE) and one.outcome != "fail"):
                yield Operation(kind=LOGIN, session=write.session, life=INHERITED, value=write.value, outcome="info")


def _operations(story: SessionHistory, direct: Sequence[Event]) -> Iterator[Operation]:
    for call in story.calls:
        yield from _of_call(story, call)
    for handle in story.handles:
        yield from _of_handle(story, handle, direct)
    yield from (_of_direct_call(story, event) for event in direct)
    if not story.calls:  # The simulator has created it to fill the log or to probe a node. It may still arrive.
        for birth in (one for one in story.transitions if one["value"]["event"] in BIRTHS):
            fields = birth["value"]
            yield Operation(kind=LOGIN, session=birth["key"], life=fields["state_version"], value=str(fields["value"]))


def _of_direct_call(story: SessionHistory, event: Event) -> Operation:
    fields = event["value"]
    life = story.life_at(fields["state_version"])
    if event["f"] == "host_set":
        return _write(event, life)
    times = {"called": fields["since"], "returned": event["time"]}
    return Operation(kind=READ, session=event["key"], life=life, value=str(fields["value"]), **times)


def _write(call: Event, life: int | None) -> Operation:
    fields = call["value"]
    return Operation(
        kind=WRITE,
        session=call["key"],
        life=life,
        value=fields["value"],
        called=call["time"],
        returned=inf if fields["until"] is None else fields["until"],
        outcome=fields["outcome"],
        handle=fields.get("handle"),
        expected=fields.get("expected"),
    )


def _of_call(story: SessionHistory, call: Event) -> Iterator[Operation]:
    fields = call["value"]
    if fields["call"] == "login":
        yield replace(_write(call, None), kind=LOGIN)
    elif fields["call"] == "reconnect":
        write = _write(call, story.verified_life(call))
        if fields["value"] is not None:
            bound = (one.opened["value"] for one in story.handles if one.opened["index"] > call["index"])
            returned = next((one["handle"] for one in bound if one["binding"] == fields["binding"]), None)
            yield replace(write, returns=returned if write.outcome == "ok" else None)
        elif write.expected is not None and write.outcome == "ok":
            yield replace(write, kind=READ, value=write.expected, expected=None)


def _asked_at(story: SessionHistory, opened: Event) -> float:
    """Return the time of the first call that may have made this handle's binding. An inherited binding has none.

    A replayed request has the same binding, so calls that were refused or came later do not count.
    """
    for call in story.calls:
        fields = call["value"]
        may_be_cause = call["index"] < opened["index"] and fields["outcome"] != "fail"
        if may_be_cause and fields.get("binding") == opened["value"]["binding"]:
            return float(call["time"])
    return -inf


def _set_before(story: SessionHistory, opened: Event, direct: Sequence[Event]) -> tuple[str, ...]:
    """Return what `set_value` had acknowledged when the node made a handle. An arrival has no call that dates it."""
    made = next((one for one in story.made if one["index"] == opened["value"].get("made")), opened)
    sets = (event["value"] for event in direct if event["f"] == "host_set")
    return tuple(one["value"] for one in sets if one["outcome"] == "ok" and one["until"] < made["time"])


def _of_handle(story: SessionHistory, handle: Handle, direct: Sequence[Event]) -> Iterator[Operation]:
    opened, fields = handle.opened, handle.opened["value"]
    life = story.life_at(fields["state_version"])
    of_handle = partial(Operation, session=opened["key"], life=life, handle=fields["handle"])
    yield of_handle(
        kind=BEGIN,
        value=str(fields["value"]),
        called=_asked_at(story, opened),
        returned=opened["time"],
        follows=_set_before(story, opened, direct),
        version=fields["state_version"],
        is_live=handle.was_live,
    )
    yield from (_write(save, life) for save in handle.saves)
    returns = [release["value"] for release in handle.releases if release["value"]["value"] is not None]
    for first in returns[:1]:  # A repeated `on_release` returns the same value.
        yield of_handle(kind=WRITE, value=first["value"], called=first["until"], outcome="info")
