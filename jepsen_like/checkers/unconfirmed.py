"""Did a node act for a session based on a binding that was never acknowledged to its caller?

A binding may commit late, after its caller gave up or received "unknown". The node must not act on such a binding
unless its embedder confirms it, so whenever a node acts for a session under some epoch, there must be a reason at that
node, with the same epoch:

    a binding that was acknowledged, or whose caller still waits for the answer
    a confirmation: an event `confirmed` with node, key and, in its value, the session's `epoch` and `state_version`

A reason no longer counts once the node learns that it has given up the session, by detach, migration or termination.
An old process that is still running does not know what the node's next process has learned.

The checker works only for callers inside the node's process, because a remote caller may receive "unknown" even though
the node answered "yes". A run therefore enables this check with test["callers_in_process"]. A binding of unknown
outcome counts as a reason until `give_up_delay_ms` after its caller learns that.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from jepsen_like.checkers.dual_owner import Sighting, gather, last_moment
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import BINDS, Event, Finals, Op, pair

NAME = "unconfirmed"
NO_GROUND = "a node acted for a session, and no binding there was acknowledged"
GIVES_UP = ("detach", "migrate", "freeze", "transfer", "terminate")
FOREVER = 1 << 62

Place = tuple[str | None, str | None]  # node, session


class Ground(NamedTuple):
    """A reason why a node may act for a session: a binding, from the moment it was asked for, or its confirmation."""

    begin: int
    end: int  # when it stops counting, because its caller received "unknown"
    epoch: int | None  # None: not known
    version: int | None


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Look for nodes that acted for a session without a reason.

    The verdict is "not checked" if callers are remote, or if no node was seen acting.
    """
    errors = Comparisons(NO_GROUND)
    if not test.get("callers_in_process"):
        why = "the callers of this run are remote, so an answer may be lost between a node and its caller"
        return errors.verdict(NAME, {}, not_checked=why)
    ops = pair(history)
    grounds = _grounds(ops, history, int(test.get("give_up_delay_ms", 0)) * 1_000_000)
    given_up = _given_up(ops)
    count = 0
    for key, sights in gather(history, 0).items():
        for sight in sights:
            count += 1
            errors.looked_for(NO_GROUND)
            at = (sight.node, key)
            ends = () if sight.is_former else given_up.get(at, ())
            if not any(_founds(ground, sight, ends) for ground in grounds.get(at, ())):
                errors.add(NO_GROUND, f"{key}: {sight} acts for it, but no binding there was acknowledged")
    return errors.verdict(NAME, {"sights": count}, not_checked="ownership was never observed")


def _grounds(ops: Iterable[Op], history: Iterable[Event], delay_ns: int) -> dict[Place, list[Ground]]:
    grounds: dict[Place, list[Ground]] = {}
    for op in ops:
        if op.f in BINDS and op.args.get("binding") is not None and op.type != "fail":
            session: Mapping[str, Any] = op.session or {}
            is_over = op.type == "info" and op.completion is not None
            end = op.completion["time"] + delay_ns if is_over and op.completion is not None else FOREVER
            ground = Ground(op.invoke["time"], end, session.get("epoch"), session.get("state_version"))
            grounds.setdefault((op.node, op.key), []).append(ground)
    for event in history:
        if event["f"] == "confirmed":
            value: Mapping[str, Any] = event.get("value") or {}
            ground = Ground(event["time"], FOREVER, value.get("epoch"), value.get("state_version"))
            grounds.setdefault((event.get("node"), event.get("key")), []).append(ground)
    return grounds


def _given_up(ops: Iterable[Op]) -> dict[Place, list[tuple[int, int]]]:
    """Return when each node learned that it had given up a session, and with which version."""
    ends: dict[Place, list[tuple[int, int]]] = {}
    for op in ops:
        if op.f in GIVES_UP and op.type == "ok" and op.session is not None and op.completion is not None:
            end = (op.completion["time"], op.session["state_version"])
            ends.setdefault((op.node, op.key), []).append(end)
    return ends


def _founds(ground: Ground, sight: Sighting, ends: Iterable[tuple[int, int]]) -> bool:
    """Whether this can be the reason why the node acts at that moment."""
    if not ground.begin <= sight.end <= ground.end or not _is_epoch(ground, sight):
        return False
    version = ground.version
    return version is None or not any(time < last_moment(sight) and later > version for time, later in ends)


def _is_epoch(ground: Ground, sight: Sighting) -> bool:
    return ground.epoch is None or sight.epoch is None or ground.epoch == sight.epoch
