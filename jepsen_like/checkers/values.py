"""The model of session values: the value of one life is a linearizable register.

- A login, a `save`, a `reconnect` with a value, a low-level `set_value` and a last value are writes. The value with
  which a handle begins is a read, and so is `get`.
- A `reconnect` with a value is a compare-and-set. One with only `if_unchanged` is a read.
- An acknowledged `set_value` precedes each handle that the node makes afterwards.
- A refused write has no effect. A last value, or a write with an unknown outcome, takes effect once or never.
- A handle's writes take effect in the order of the calls, and none after the next handle has begun. A save that a later
  one has superseded takes effect immediately before that one.

The input is what a program sees through the public API, so simulated and real programs share this model. Pass a list of
`Operation` to `violations`.

**There is no search.** Values are unique, so each read names its write. An uncertain write that nobody has read can be
left out, because that removes only constraints. A write and its reads are adjacent in any valid order, and form a
block. The history is linearizable exactly if the blocks can be sorted topologically.

The check cannot see a wrong value that nobody reads. After a restore, a life may continue from any value that it had in
the lost cluster.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, permutations, takewhile
from math import inf
from typing import Literal

LOGIN: Literal["login"] = "login"
WRITE: Literal["write"] = "write"
READ: Literal["read"] = "read"
BEGIN: Literal["begin"] = "begin"


@dataclass(frozen=True, eq=False, kw_only=True)
class Operation:
    """One write or read. All times come from one clock, in any unit.

    | a program's call         | its operations                                                         |
    |--------------------------|------------------------------------------------------------------------|
    | `login`                  | LOGIN, and BEGIN if it returned a handle                               |
    | `reconnect`              | BEGIN if it succeeded                                                  |
    | with a value             | also a WRITE with `returns` and `expected`                             |
    | with only `if_unchanged` | also a READ of the expected value, if it succeeded                     |
    | `on_arrival`             | BEGIN, without `called`                                                |
    | `save`                   | WRITE with `handle`                                                    |
    | `on_release`, if a value | WRITE with `handle` and the outcome "info", called when it returned    |
    | `set_value`              | WRITE                                                                  |
    | `get`, if it succeeded   | READ                                                                   |
    """

    kind: Literal["login", "write", "read", "begin"]
    session: str
    life: int | None  # `created_at_ms`. None for a write whose caller never learned it.
    value: str  # No two writes of a session have the same value.
    called: float = -inf
    returned: float = inf
    outcome: str = "ok"  # "fail" if refused. "info" if unknown, which includes a canceled call and a killed caller.
    handle: str | None = None  # a unique name of the handle that begins or writes
    expected: str | None = None  # the only value that this write may replace
    returns: str | None = None  # the handle that this write's `reconnect` has returned
    follows: tuple[str, ...] = ()  # BEGIN: the values that `set_value` had acknowledged when the node made the handle
    version: int = 0  # BEGIN: `handle.session.state_version`
    is_live: bool = False  # BEGIN: whether the handle was live at `returned`, or later

    @property
    def done_by(self) -> float:
        """When it has certainly taken effect."""
        return self.returned if self.outcome == "ok" else inf

    def __str__(self) -> str:
        what = f"{self.kind} {self.value!r}" + ("" if self.handle is None else f" of handle {self.handle}")
        return f"{what} ({self.outcome}, from {self.called} to {self.returned})"


Edge = tuple[Operation, Operation]  # The first takes effect before the second.


class _NotLinearizableError(Exception):
    """The message says why."""


class _Block:
    """Operations that no other write can separate: a write, its reads, and so on for a write that expects its value."""

    def __init__(self, steps: Sequence[Sequence[Operation]]) -> None:
        self.steps = steps  # in their only possible order. The reads within a step have none.
        operations = [operation for step in steps for operation in step]
        self.first_done = min(operations, key=lambda operation: operation.done_by)
        self.last_called = max(operations, key=lambda operation: operation.called)


def violations(operations: Iterable[Operation]) -> list[str]:
    """Return an explanation for each life whose value is not a linearizable register.

    Saves of one handle with the same `called` must be listed in the order of their calls. Raises ValueError if two
    writes of a session have the same value.
    """
    found = []
    for (session, life), of_life in _lives(list(operations)).items():
        try:
            _check_life(of_life)
        except _NotLinearizableError as problem:
            found.append(f"{session}, created at {life}: {problem}")
    return found


def _is_write(operation: Operation) -> bool:
    return operation.kind in (LOGIN, WRITE)


def _lives(operations: Sequence[Operation]) -> dict[tuple[str, int], list[Operation]]:
    """Group the operations by life. A write that names none belongs to the first life that has seen its value."""
    written = [(one.session, one.value) for one in operations if _is_write(one)]
    if len(set(written)) < len(written):
        raise ValueError("two writes of one session have the same value")
    seen_in: dict[tuple[str, str], int] = {}
    for one in operations:
        seen = one.expected if _is_write(one) else one.value
        if seen is not None and one.life is not None:
            seen_in.setdefault((one.session, seen), one.life)
    lives = defaultdict(list)
    for one in operations:
        life = seen_in.get((one.session, one.value)) if one.life is None else one.life
        if life is not None:
            lives[one.session, life].append(one)
    return lives


def _check_life(operations: Sequence[Operation]) -> None:
    effective = _effective(operations)
    blocks = list(_blocks(effective))
    places = {one: (block, rank) for block in blocks for rank, step in enumerate(block.steps) for one in step}
    incoming: dict[_Block, list[tuple[_Block, Edge]]] = {block: [] for block in blocks}
    for before, after in (*_promised_order(effective), *(edge for block in blocks for edge in _real_time(block))):
        (earlier, rank_before), (later, rank_after) = places[before], places[after]
        if earlier is not later:
            incoming[later].append((earlier, (before, after)))
        elif rank_before > rank_after:
            raise _NotLinearizableError(f"{before} precedes {after}, but depends on it")
    _sort(incoming)


def _effective(operations: Sequence[Operation]) -> list[Operation]:
    """Return the reads, and the writes that have certainly taken effect."""
    writes = {one.value: one for one in operations if _is_write(one)}
    effective = {one for one in operations if one.outcome == "ok"}
    readers = [one for one in operations if one in effective]
    while readers:
        reader = readers.pop()
        seen = reader.expected if _is_write(reader) else reader.value
        if seen is None:
            continue
        if seen not in writes:
            raise _NotLinearizableError(f"{reader} saw {seen!r}, which nobody wrote in this life")
        if writes[seen].outcome == "fail":
            raise _NotLinearizableError(f"{reader} saw the refused {writes[seen]}")
        if writes[seen] not in effective:
            effective.add(writes[seen])
            readers.append(writes[seen])
    return [one for one in operations if one in effective]


def _blocks(operations: Sequence[Operation]) -> Iterator[_Block]:
    reads: dict[str, list[Operation]] = defaultdict(list)
    replacing: dict[str, Operation] = {}  # by the expected value
    for one in operations:
        if not _is_write(one):
            reads[one.value].append(one)
        elif one.expected is not None and replacing.setdefault(one.expected, one) is not one:
            raise _NotLinearizableError(f"{replacing[one.expected]} and {one} both replaced {one.expected!r}")
    for first in (one for one in operations if _is_write(one) and one.expected is None):
        steps = [[first], reads[first.value]]
        value = first.value
        while (write := replacing.pop(value, None)) is not None:
            steps += [[write], reads[write.value]]
            value = write.value
        yield _Block([step for step in steps if step])
    for write in replacing.values():
        raise _NotLinearizableError(f"{write} expects a value that depends on it")


def _promised_order(operations: Sequence[Operation]) -> Iterator[Edge]:
    """The login comes first. Then each handle begins and writes, before any later handle begins."""
    for login in (one for one in operations if one.kind == LOGIN):
        yield from ((login, other) for other in operations if other is not login)
    by_handle: dict[str | None, list[Operation]] = defaultdict(list)
    for one in sorted(operations, key=lambda one: (one.kind != BEGIN, one.called)):
        if one.handle is not None:
            by_handle[one.handle].append(one)
    yield from ((one, by_handle[one.returns][0]) for one in operations if one.returns in by_handle)
    writes = {one.value: one for one in operations if _is_write(one)}
    yield from ((writes[value], one) for one in operations for value in one.follows if value in writes)
    for of_handle in by_handle.values():
        yield from pairwise(of_handle)
    for earlier, later in permutations((one for one in operations if one.kind == BEGIN), 2):
        if _is_predecessor(earlier, later):
            yield by_handle[earlier.handle][-1], later


def _is_predecessor(earlier: Operation, later: Operation) -> bool:
    """Handles in a row may have the same version. But no handle is still live when its successor exists."""
    is_still_newest_at = later.returned if later.is_live else later.called
    return earlier.version < later.version or earlier.returned < is_still_newest_at


def _real_time(block: _Block) -> Iterator[Edge]:
    """Yield the pairs within a block whose times contradict its order."""
    last_called = block.steps[0][0]
    for step in block.steps:
        yield from ((one, last_called) for one in step if one.done_by < last_called.called)
        last_called = max(last_called, *step, key=lambda one: one.called)


def _sort(incoming: dict[_Block, list[tuple[_Block, Edge]]]) -> None:
    """Remove one block after another that nothing remaining precedes, either in real time or by an incoming edge."""
    by_done = sorted(incoming, key=lambda block: block.first_done.done_by)
    by_call = sorted(incoming, key=lambda block: block.last_called.called)

    def obstacle(block: _Block) -> tuple[_Block, Edge] | None:
        other = next((other for other in by_done if other is not block), None)
        if other is not None and other.first_done.done_by < block.last_called.called:
            return other, (other.first_done, block.last_called)
        return next((one for one in incoming[block] if one[0] in incoming), None)

    while incoming:
        concurrent = takewhile(lambda block: block.last_called.called <= by_done[0].first_done.done_by, by_call)
        ready = by_done[0] if obstacle(by_done[0]) is None else next((b for b in concurrent if not obstacle(b)), None)
        if ready is None:
            raise _NotLinearizableError(_describe_cycle({block: obstacle(block) for block in incoming}, by_done[0]))
        by_done.remove(ready)
        by_call.remove(ready)
        del incoming[ready]


def _describe_cycle(obstacles: dict[_Block, tuple[_Block, Edge] | None], block: _Block) -> str:
    path: dict[_Block, Edge] = {}
    while block not in path and (obstacle := obstacles[block]) is not None:
        path[block] = obstacle[1]
        block = obstacle[0]
    cycle = list(path.values())[list(path).index(block) :]
    return "no order fits: " + ", and ".join(f"{before} precedes {after}" for before, after in reversed(cycle))
