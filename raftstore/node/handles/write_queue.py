"""Lets the writes of one handle take turns, and merges the saves that wait.

Turns are first in, first out, and all waiting saves share one. A value replaces its predecessor, so that turn writes
only the newest, and its commit answers them all. However fast a program saves, another write thus waits for two commits
of saves at most.

A rebind is the save of a binding. It replaces only another rebind, so a turn that has both kinds makes two commits, in
the order of their calls.

A superseded save is never written once a later one may commit, because it could overwrite that.
"""

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from raftstore.errors import Rejected, Unavailable
from raftstore.node.calls.call_time import CallTime
from raftstore.system.bridge import settle
from raftstore.system.tasks import TaskSet
from raftstore.types import Binding, Reason


def _timed_out() -> Unavailable:
    return Unavailable(Reason.OVERLOADED, "the call timed out behind earlier writes of its handle")


class _SupersededError(Exception):
    """A save that has had no effect ends its turn, and waits again with the newer ones."""


class Turns:
    """A lock that is granted in the order of `join`. Unlike with `asyncio.Lock`, joining takes no task."""

    __slots__ = ("_line",)

    def __init__(self) -> None:
        # The first one has the turn. Each handle that saves keeps two such lines, and an empty deque takes 760 bytes.
        self._line: list[asyncio.Future[None]] = []

    @property
    def is_free(self) -> bool:
        """Whether the next `join` gets the turn immediately."""
        return not self._line

    def join(self) -> asyncio.Future[None]:
        """Return a future for the turn. Pass it to `leave` in any case."""
        turn = asyncio.get_running_loop().create_future()
        self._line.append(turn)
        settle(self._line[0], None)
        return turn

    def leave(self, turn: asyncio.Future[None]) -> None:
        """End a turn, or the wait for it."""
        self._line.remove(turn)
        if self._line:
            settle(self._line[0], None)

    @asynccontextmanager
    async def take(self, time: CallTime) -> AsyncIterator[None]:
        """Hold a turn for the duration of the block. Raises Unavailable if the call times out first."""
        turn = self.join()
        try:
            if not turn.done():
                await asyncio.wait((turn,), timeout=time.left_ms / 1_000)
            if not turn.done():
                raise _timed_out()
            yield
        finally:
            self.leave(turn)


class Save:
    """One call of `save`, or of `rebind`, whose value is the binding."""

    __slots__ = ("answer", "is_late", "is_writing", "time", "value")

    def __init__(self, value: bytes | Binding, time: CallTime) -> None:
        self.value = value
        self.time = time
        self.answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()  # cancelled with its caller
        self.is_writing = False
        self.is_late = False  # whether its timer has fired

    def fail(self, problem: Exception) -> None:
        """Raise this in the caller, if it is still waiting."""
        if not self.answer.done():
            self.answer.set_exception(problem)

    def time_out(self) -> None:
        """Refuse a save whose value was never proposed. Otherwise its write knows best what has happened."""
        self.is_late = True
        if not self.is_writing:
            self.fail(_timed_out())


Write = Callable[[Save], Awaitable[None]]


class Rebinds(NamedTuple):
    """The bindings that a handle's session may have, after the handle's rebinds that expect `version`."""

    version: int
    bindings: set[str | None]


def _by_kind(saves: dict[Save, None]) -> list[dict[Save, None]]:
    """Separate values from bindings. The kind of the newest call comes last."""
    kinds: dict[type, dict[Save, None]] = {}
    for save in saves:
        kind = type(save.value)
        kinds[kind] = kinds.pop(kind, {})
        kinds[kind][save] = None
    return list(kinds.values())


class WriteQueue:
    """The writes of one handle. Only the node's event loop uses it."""

    __slots__ = ("_has_next_turn", "_waiting", "_writers", "logouts", "rebinds", "saves", "turns", "values", "version")

    def __init__(self) -> None:
        self.turns = Turns()
        self.logouts = Turns()  # A logout cannot keep its turn, because its `on_release` may save.
        self.saves = 0  # how many are in progress
        self.values: set[bytes | None] = set()  # those that this handle has stored, or may still store
        self.version = 0  # the version that the last of them expects
        self.rebinds: Rebinds | None = None  # created by the first rebind
        self._waiting: dict[Save, None] = {}  # oldest first
        self._has_next_turn = False  # whether they have joined the line
        self._writers = TaskSet()

    async def save(self, save: Save, write: Write) -> None:
        """Return when `write` has committed this save, or a later one of its kind."""
        self.saves += 1
        try:
            if self.turns.is_free:  # It is proposed in this step, so a release that follows cannot overtake it.
                turn = self.turns.join()
                try:
                    return await write(save)
                except _SupersededError:
                    self._waiting = {save: None} | self._waiting
                finally:
                    self.turns.leave(turn)
            await self._wait(save, write)
        finally:
            self.saves -= 1

    def give_way(self) -> None:
        """End the `write` of a save if newer ones are waiting. Call this before it retries after a refusal."""
        if self._waiting:
            raise _SupersededError

    async def _wait(self, save: Save, write: Write) -> None:
        loop = asyncio.get_running_loop()
        self._waiting[save] = None
        if not self._has_next_turn:  # It gets a task of its own, so that one caller's cancellation fails no other.
            self._has_next_turn = True
            self._writers.start(self._take_next_turn(self.turns.join(), write))
        timer = loop.call_later(save.time.left_ms / 1_000, save.time_out)
        try:
            await save.answer
        finally:
            timer.cancel()
            self._waiting.pop(save, None)

    async def _take_next_turn(self, turn: asyncio.Future[None], write: Write) -> None:
        try:
            await turn
            saves, self._waiting = self._waiting, {}
            self._has_next_turn = False
            for of_one_kind in _by_kind(saves):
                await self._write_newest(of_one_kind, write)  # Newer calls wait, or they could starve the second kind.
                while of_one_kind and not self._waiting:
                    await self._write_newest(of_one_kind, write)
                if of_one_kind:
                    break
            unanswered = {save: None for save in saves if not save.answer.done()}
            self._waiting = unanswered | self._waiting  # A refusal has left these, and they join the newer ones.
        finally:
            self.turns.leave(turn)

    async def _write_newest(self, saves: dict[Save, None], write: Write) -> None:
        """Write the newest of these saves, and remove those that its outcome answers."""
        newest, _ = saves.popitem()
        if newest.answer.done():
            return
        newest.is_writing = True
        try:
            await write(newest)
        except _SupersededError:
            newest.is_writing = False
            saves[newest] = None
            if newest.is_late:
                newest.time_out()
            return
        except (Rejected, Unavailable) as refusal:
            newest.fail(refusal)
            await asyncio.sleep(0)  # An ended handle refuses thousands of saves without waiting for anything.
            return
        except Exception as problem:  # It may still commit, and the others with it.
            for save in (*saves, newest):
                save.fail(copy.copy(problem))
        else:
            for save in (*saves, newest):
                settle(save.answer, None)
        saves.clear()
