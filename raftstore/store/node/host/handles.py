"""The handle of one binding of a session: what a program asks before each packet.

**Why no two handles of a session are live at once.** A handle is live only while `Owned.owns` says yes, so handles at
different nodes exclude each other (raftstore/store/core/lease.py). Within a node, `Bindings` keeps one handle for each
session, and ends it before the session is put on the list again, whoever binds it. A reader asks the list first and the
handle second. So if it finds the next binding on the list, it also finds that the handle has ended.

A worker has the same handles. They ask its deadline instead of the list (raftstore/store/node/workers/deadline.py). It
imports this file, so nothing here may import the node.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, Self

from raftstore.errors import Unavailable
from raftstore.store.node.bridge import settle
from raftstore.types import Binding, Session

if TYPE_CHECKING:
    from raftstore.store.node.host.holder import HandleHolder
    from raftstore.store.ownership import SessionRecord

REPLACED = "REPLACED"  # why a handle has ended whose session was bound again at the same node
WORKER_LOST = "WORKER_LOST"  # why one has ended whose worker has left, has died, or has missed its deadline

Run = Callable[[Coroutine[object, None, None]], None]  # runs a coroutine, and blocks until it has ended
Owns = Callable[[str, int], bool]  # whether this process may act now for a session under an epoch


class Writes(Protocol):
    """Carries out what a handle changes in its session."""

    async def save(self, handle: Any, value: bytes, timeout_ms: int | None) -> None: ...

    async def close(self, handle: Any) -> None: ...

    async def logout(self, handle: Any, timeout_ms: int | None) -> None: ...


MakeHandle = Callable[[Session, Owns, Writes], "BaseHandle"]


class BaseHandle:
    """The part of a handle that never waits. Any thread may use it."""

    session_id: str  #: The id of the session.
    epoch: int  #: The epoch of this binding. Pass it to receivers as a fencing token.
    binding: Binding  #: The connection to the client.
    session: Session  #: The session as it was bound, or as this handle last saved or renewed it.
    #: Why the handle has ended, or None. After a pause of the process, it is set a moment after the handle turns false.
    reason: str | None

    # Only the handles in a node's process have these. `Bindings.open` sets them.
    _record: SessionRecord
    _holder: HandleHolder

    def __init__(self, session: Session, owns: Owns, writes: Writes) -> None:
        assert session.binding is not None
        self.session_id = session.session_id
        self.epoch = session.epoch
        self.binding = session.binding
        self.session = session
        self.reason = None
        self._writes = writes
        self._owns = owns
        self._is_live = True
        self._last_value: bytes | None = None  # what its `on_release` has returned
        self._waiters: list[Callable[[], object]] = []

    def __bool__(self) -> bool:
        if self._owns(self.session_id, self.epoch) and self._is_live:
            return True
        self._is_live = False
        return False

    @property
    def is_live(self) -> bool:
        """Whether you may serve this binding right now. `if handle:` means the same. Once false, it stays false.

        Ask before each packet. The answer comes from memory.
        """
        return self.__bool__()

    @property
    def value(self) -> bytes | None:
        """What the session carries for its next owner."""
        return self.session.value

    def __repr__(self) -> str:
        state = "live" if self else self.reason or "ended"
        return f"<{type(self).__name__} {self.session_id}, epoch {self.epoch}, {self.binding.remote}: {state}>"

    def _end(self, reason: str) -> None:
        self._is_live = False
        if self.reason is None:
            self.reason = str(reason)
        for wake in self._waiters.copy():
            with suppress(RuntimeError):  # The waiter's loop is closed.
                wake()

    @contextmanager
    def _watched(self, wake: Callable[[], object]) -> Iterator[None]:
        """Call `wake` when the handle ends. Check `reason` inside the block, because it may have ended before."""
        self._waiters.append(wake)
        try:
            yield
        finally:
            self._waiters.remove(wake)


class SessionHandle(BaseHandle):
    """Your right to serve one session over one connection. `SessionHost` and `WorkerHost` return it.

    It is true until the session leaves, the node's lease lapses, or a newer binding replaces it, also on the same node.
    Leaving `async with handle:` closes it.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.close()

    async def wait_ended(self) -> str:
        """Wait until the handle has ended, and return its `reason`."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[None] = loop.create_future()
        with self._watched(partial(loop.call_soon_threadsafe, settle, ended, None)):
            if self.reason is None:
                await ended
        assert self.reason is not None
        return self.reason

    async def save(self, value: bytes, *, timeout_ms: int | None = None) -> None:
        """Replace the session's value. Raises Rejected if the handle has ended, except inside its `on_release`."""
        await self._writes.save(self, value, timeout_ms)

    async def close(self) -> None:
        """End the handle, because its connection is gone. The client may reconnect within `reattach_window_ms`.

        This does nothing if the handle has ended, and never fails. If the cluster cannot record it now, the node tries
        again in the background.
        """
        await self._writes.close(self)

    async def logout(self, *, timeout_ms: int | None = None) -> None:
        """End the session, so that its client must log in again. Raises Rejected if the handle has already ended.

        The handle is false afterwards, even if the call fails.
        """
        await self._writes.logout(self, timeout_ms)


class BlockingSessionHandle(BaseHandle):
    """`SessionHandle` for programs with threads. Leaving `with handle:` closes it."""

    def __init__(self, run: Run, session: Session, owns: Owns, writes: Writes) -> None:
        super().__init__(session, owns, writes)
        self._run = run

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def wait_ended(self, timeout_s: float | None = None) -> str | None:
        """Block until the handle has ended, and return its `reason`. Returns None if `timeout_s` passes first."""
        ended = threading.Event()
        with self._watched(ended.set):
            if self.reason is None:
                ended.wait(timeout_s)
        return self.reason

    def save(self, value: bytes, *, timeout_ms: int | None = None) -> None:
        """Replace the session's value. See `SessionHandle.save`."""
        self._run(self._writes.save(self, value, timeout_ms))

    def close(self) -> None:
        """End the handle, because its connection is gone. See `SessionHandle.close`."""
        if self.reason is None:
            with suppress(Unavailable):  # The node has stopped, which has ended the handle.
                self._run(self._writes.close(self))

    def logout(self, *, timeout_ms: int | None = None) -> None:
        """End the session. See `SessionHandle.logout`."""
        self._run(self._writes.logout(self, timeout_ms))
