"""Is there a total order of the ops on a session that explains every response and respects real time?

This is Wing and Gong's search with Lowe's memoization. The search picks an op that was invoked before the first
unexplained response, applies it to the model, and continues from there. When no op fits, it backtracks and picks
another. A memoized configuration is the model's state and the bit set of applied ops, excluding those that no longer
matter (`_Over`). Sessions are independent, so each is searched separately.

An indeterminate op has no end, so it may take effect at any later time, or never. When a read fits, the search takes it
immediately and tries no alternative, because a read changes nothing. The model's internal steps are tried only while
all answered ops in progress show a later version. If the search exhausts its budget, the verdict is "unknown".
"""

import time
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from jepsen_like.checkers.eras import first_state
from jepsen_like.checkers.lost_owners import final_losses
from jepsen_like.checkers.models import UNBOUNDED, Model, Session, State, Step, seen_of
from jepsen_like.checkers.trail import Trail, are_all, floor_after, merged, trails_of
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, Op, by_key, finals_of, pair, sessions_of

NAME = "linearizable"
UNEXPLAINED = "no order of the ops on a session explains an answer"
STEPS_MAX = 2_000_000  # for the search of one session, see `_cost`
SECONDS_MAX = 120.0  # for all sessions together
LAST_SHOWN = 4  # An error shows this many ops before the place where the search got stuck.
NOTHING_KNOWN: Mapping[str, Any] = {}
DRAINS = ("drain", "member")  # During these faults nodes hand sessions over on their own.


class OutOfBudgetError(Exception):
    """The search took too long, so the result is unknown."""


class Budget:
    """Limits one search in steps and in time."""

    def __init__(self, steps_max: int, until: float) -> None:
        self.left = steps_max
        self._until = until
        self._calls = 0

    def spend(self, cost: int) -> None:
        """Count `cost` steps. Raises OutOfBudgetError when none are left, or when the time is up."""
        self.left -= cost
        self._calls += 1
        if self.left < 0 or (not self._calls % 1024 and time.monotonic() > self._until):
            raise OutOfBudgetError


class SearchResult(NamedTuple):
    """The result of one search.

    `stuck` is the response that cannot be linearized. `state` and `last` show how far the longest attempt got.
    """

    valid: bool
    stuck: Step | None = None
    state: Any = None
    last: tuple[Op, ...] = ()


class _Link:
    """The start or end of a step, in a linked list in history order.

    It is unlinked once the step takes effect, and relinked when the search backtracks.
    """

    __slots__ = ("bit", "end", "next", "previous", "step")

    def __init__(self, step: Step | None, bit: int = 0) -> None:
        self.step = step
        self.bit = bit
        self.end: _Link | None = None  # set on a start that has an end
        self.previous: _Link | None = None
        self.next: _Link | None = None


def search(model: Model, steps: Sequence[Step], budget: Budget, initial: Any = None) -> SearchResult:
    """Determine whether the steps can be linearized, starting from the model's initial state or `initial`.

    Raises OutOfBudgetError if that takes too long.
    """
    head = _chain(_narrowed(steps))
    missing = sum(step.ret is not None for step in steps)
    state = model.initial if initial is None else initial
    done = 0
    been = {(done, state)}
    over = _Over(head)
    path: list[tuple[list[_Move], _Link | None, Any]] = []
    moves, stuck = _moves(head, state, model)
    furthest = SearchResult(False, stuck, state)
    fewest = missing
    cost = _cost(steps)
    while missing:
        budget.spend(cost)
        if moves:
            link, new = moves.pop()
            now_done = done | link.bit if link else done
            at = (now_done & ~over.bits(model.version(new)), new)
            if at in been:
                continue
            been.add(at)
            path.append((moves, link, state))
            done = now_done
            state = new
            if link is not None:
                missing -= _take_out(link)
            moves, stuck = _moves(head, state, model)
            if missing < fewest or (missing == fewest and not moves):
                furthest = SearchResult(False, stuck, state, _last(path))
                fewest = missing
        elif path:
            moves, link, state = path.pop()
            if link is not None:
                missing += _put_back(link)
                done ^= link.bit
        else:
            return furthest
    return SearchResult(True)


def _narrowed(steps: Sequence[Step]) -> Iterator[Step]:
    """Limit each step that shows no version by the next one that does, because versions never decrease.

    Otherwise one wrong guess before such a step makes the search try every chain of internal steps up to its limit.
    """
    showing = sorted((step.call, step.before) for step in steps if step.shows_version and step.ret is not None)
    for step in steps:
        following = len(showing) if step.ret is None else bisect_right(showing, (step.ret, UNBOUNDED))
        if step.shows_version or following == len(showing):
            yield step
        else:
            _, before = showing[following]
            yield step._replace(before=min(step.before, before + 1))  # An internal step may keep the version.


class _Over:
    """Tracks the indeterminate steps that can no longer take effect, because the version has passed theirs.

    Whether they took effect earlier no longer matters. Without this, many failed attempts at the same change would give
    the search one branch for every subset of them.
    """

    def __init__(self, head: _Link) -> None:
        link = head.next
        self._endless = list[tuple[int, int]]()
        while link is not None:
            if link.bit and link.end is None and link.step is not None:
                self._endless.append((link.step.before, link.bit))
            link = link.next
        self._known: dict[int, int] = {}

    def bits(self, version: int) -> int:
        """Return these steps for a state with this version."""
        if version not in self._known:
            self._known[version] = sum(bit for before, bit in self._endless if before < version)
        return self._known[version]


_Move = tuple[_Link | None, Any]  # None: the model moves on its own


def _moves(head: _Link, state: Any, model: Model) -> tuple[list[_Move], Step | None]:
    """Return what may happen next, the most likely last, and the step that is due before the search can go on."""
    found: list[_Move] = []
    deferred: list[_Move] = []
    answered: list[Step] = []  # These must take effect, so the version must not pass that of any.
    first: Step | None = None
    link = head.next
    while link is not None:
        step = link.step
        assert step is not None
        if not link.bit:
            first = step
            break
        if step.ret is not None:
            answered.append(step)
        new = step.apply(state)
        if new is not None:
            if step.is_read:
                return [(link, new)], step
            (deferred if step.is_deferred else found).append((link, new))
        link = link.next
    if first is None:
        return deferred + found, None
    version = model.version(state)
    lowest = min(first, *answered, key=attrgetter("before"))
    if version > lowest.before:
        return [], lowest
    if version == lowest.before:
        return deferred + found[::-1], lowest
    by_itself: list[_Move] = [(None, new) for new in model.internal(state)]
    if lowest.before == UNBOUNDED:  # The model could move on its own forever, so that is the last resort.
        return by_itself + deferred + found[::-1], first
    return deferred + by_itself + found[::-1], first


def _chain(steps: Iterable[Step]) -> _Link:
    """Return the head of a list with all starts and ends, in order. The `bit` of an end is 0."""
    marks: list[tuple[int, int, _Link]] = []
    for number, step in enumerate(steps):
        begin = _Link(step, 1 << number)
        marks.append((step.call, number, begin))
        if step.ret is not None:
            begin.end = _Link(step)
            marks.append((step.ret, number, begin.end))
    marks.sort(key=lambda mark: mark[:2])
    head = last = _Link(None)
    for _, _, link in marks:
        last.next = link
        link.previous = last
        last = link
    return head


def _take_out(begin: _Link) -> int:
    """Take a step out of the list, because it has taken effect. Returns 1 if it has an end, and 0 if not."""
    for link in (begin, begin.end):
        if link is not None:
            assert link.previous is not None
            link.previous.next = link.next
            if link.next is not None:
                link.next.previous = link.previous
    return int(begin.end is not None)


def _put_back(begin: _Link) -> int:
    """Undo `_take_out`. The links are restored in reverse order, so that each finds its neighbors."""
    for link in (begin.end, begin):
        if link is not None:
            assert link.previous is not None
            link.previous.next = link
            if link.next is not None:
                link.next.previous = link
    return int(begin.end is not None)


def _cost(steps: Sequence[Step]) -> int:
    """Return what one iteration of a search costs in time and memory. More steps need more bits."""
    return 1 + len(steps) // 512


def _last(path: Sequence[tuple[Any, _Link | None, Any]]) -> tuple[Op, ...]:
    links = [link for _, link, _ in path[-LAST_SHOWN:] if link is not None]
    return tuple(link.step.op for link in links if link.step is not None)


# -- the checker -------------------------------------------------------------------------------------------------------


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Search for a linearization of the ops on each session.

    `test` may set linearizable_steps_max and linearizable_seconds_max. Its `nodes` name the members at the start.
    """
    trails = trails_of(finals_of(history, finals))
    keys = by_key(pair(history))
    known = {key: State(*seen_of(session)) for key, session in sessions_of(first_state(history)).items()}
    return check_ops(keys, session_model(history, test, keys, trails), test, known)


def session_model(
    history: Sequence[Event], test: Mapping[str, Any], keys: Mapping[str, Sequence[Op]], trails: Sequence[Trail]
) -> Session:
    """Return the model of a session for this run. If nodes are drained in it, they hand sessions over on their own.

    The audit trails give the versions at which its lives began, because the callers may never have seen them. If an
    event is missing from every node, it may have been such a birth, and the model then assumes nothing about births.
    """
    owners = {str(op.session["owner"]) for ops in keys.values() for op in ops if op.session is not None}
    nodes = tuple(sorted(owners.union(map(str, test.get("nodes") or ()))))  # The cluster may have grown in this run.
    drained = any(event["f"] == "drain" or (event["f"] == "fault" and _is_drain(event)) for event in history)
    floor = first_floor = first_state(history)["floor"]
    births: dict[str, list[int]] = {}
    events = merged(trails)
    for event in events:
        floor = floor_after(event, floor)
        if event["event"] == "SessionCreated":
            births.setdefault(event["session_id"], []).append(event["state_version"])
    is_whole = are_all(events) and events[-1]["number"] == max(trail.last for trail in trails)
    return Session(
        nodes,
        transfers=drained,
        floor=None if test.get("is_lost") else floor,
        first_floor=first_floor,
        births=births if is_whole else None,
        successors=nodes if test.get("takeover") == "auto" else (),
        orphans=final_losses(history),
        kept=_kept_versions(history, events),
    )


def _kept_versions(history: Sequence[Event], events: Sequence[Event]) -> set[int]:
    """Return the versions that an owner may have kept. A trail with gaps may lack some that the history knows."""
    offered = {event["value"]["state_version"] for event in history if event["f"] == "offered"}
    return offered | {
        event["state_version"] - 1 for event in events if event["event"] == "Thawed" and event["op"] == "keep"
    }


def _is_drain(event: Event) -> bool:
    value = event.get("value")
    kind = str(value.get("kind")) if isinstance(value, Mapping) else ""
    return any(word in kind for word in DRAINS)


def check_ops(
    keys: Mapping[str, Sequence[Op]], model: Model, test: Mapping[str, Any], known: Mapping[str, Any] = NOTHING_KNOWN
) -> Verdict:
    """Search for a linearization of each key's ops on any model. `known` holds non-default initial states."""
    errors = Comparisons(UNEXPLAINED)
    until = time.monotonic() + float(test.get("linearizable_seconds_max", SECONDS_MAX))
    steps_max = int(test.get("linearizable_steps_max", STEPS_MAX))
    unknown: list[str] = []
    turns = ops = 0
    for key, its_ops in keys.items():
        steps = [step for op in its_ops for step in model.steps(op)]
        ops += len(its_ops)
        budget = Budget(steps_max, until)
        try:
            outcome = search(model, steps, budget, known.get(key))
        except OutOfBudgetError:
            unknown.append(key)
            continue
        turns += steps_max - budget.left
        errors.looked_for(UNEXPLAINED, sum(step.ret is not None for step in steps))
        if not outcome.valid:
            errors.add(UNEXPLAINED, _explain(key, outcome, model))
    stats = {"keys": len(keys), "ops": ops, "turns": turns, "unknown": len(unknown)}
    why = f"out of budget for {len(unknown)} of {len(keys)} sessions: {', '.join(unknown[:5])}" if unknown else ""
    return errors.verdict(NAME, stats, unknown=why, not_checked="no op on a session got an answer that tells its state")


def _explain(key: str, outcome: SearchResult, model: Model) -> str:
    assert outcome.stuck is not None  # a search without an answer to explain succeeds
    after = f"after {'; '.join(map(str, outcome.last))}" if outcome.last else "before any op"
    return (
        f"{key}: nothing explains {outcome.stuck.op}, which returned {outcome.stuck.op.answer}. "
        f"The longest attempt ends with {model.words(outcome.state)}, {after}"
    )
