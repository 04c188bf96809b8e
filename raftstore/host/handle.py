"""The handle for one binding of a session, which a program checks before each packet.

**Why no two handles of a session are live at once.** A handle is live only while `Owned.owns` is true, so handles on
different nodes exclude each other (raftstore/core/lease.py). Within a node, `HandleRegistry` keeps one handle per
session, and ends it before the session is put in the owned set again, regardless of who binds it. A reader checks the
owned set first and the handle second, so if it finds the next binding in the owned set, it also finds that the handle
has ended.

A worker uses the same handles, which check its deadline instead of the owned set (raftstore/node/workers/deadline.py).
Workers import this module, so nothing here may import the node.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Protocol, Self

from raftstore.errors import Unavailable
from raftstore.host.end_reasons import END_REASONS, LIVES_ON, Move, Outlook
from raftstore.protocol.plain import plain
from raftstore.system.bridge import settle
from raftstore.system.unique import Unique
from raftstore.types import Binding, Session

if TYPE_CHECKING:
    from raftstore.host.worker.held import Remote

REPLACED = "REPLACED"  # the end reason when the session was bound again on the same node
DETACHED = "DETACHED"  # the end reason when the program closed the handle
LOGOUT = "LOGOUT"  # the end reason when the program logged it out, whether or not that succeeded
WORKER_LOST = "WORKER_LOST"  # the end reason when the worker disconnected, died or missed its deadline

AFTER_CLOSE = "; a closed handle cannot log out, so log out instead of closing, or call the host's `end`"

Run = Callable[[Coroutine[object, None, None]], None]  # runs a coroutine, and blocks until it finishes
Owns = Callable[[str, int], bool]  # whether this process may act now for a session under an epoch


class Writes(Protocol):
    """Performs the writes that a handle makes to its session."""

    async def save(self, handle: BaseHandle, value: bytes, timeout_ms: int | None) -> None: ...

    async def rebind(self, handle: BaseHandle, binding: Binding, timeout_ms: int | None) -> None: ...

    async def close(self, handle: BaseHandle) -> None: ...

    async def logout(self, handle: BaseHandle, timeout_ms: int | None) -> None: ...


MakeHandle = Callable[[Session, Owns, Writes], "BaseHandle"]


class BaseHandle(Unique):
    """The non-blocking part of a handle. Any thread may use it."""

    session_id: str  #: The id of the session.
    #: The session's epoch, a fencing token. It is higher than that of each earlier handle, wherever that was.
    epoch: int
    binding: Binding  #: The connection to the client. Only `rebind` changes it.
    session: Session  #: The session as it was bound, or as this handle last saved, rebound or renewed it.
    #: Why the handle ended, or None. It is an `EndReason`, unless a caller has passed a reason of its own. After a
    #: process pause, it is set shortly after the handle stops being live.
    reason: str | None
    #: Where the session is to go if `reason` is MOVED, and otherwise None. Like `is_final`, it is set before `reason`
    #: is, and never changes afterwards. It says what was asked, and the move may still fail.
    move: Move | None = None
    #: Whether the handle has ended because its life is to end, as for a logout, an `end` or a new login. The last value
    #: then reaches nobody, so `on_release` should book what must last. This proves nothing: the login may still fail,
    #: and the life then goes on with its last value. A life can also end later, when it has no handle.
    is_final: bool = False

    _is_given = False  # whether a call has returned it to the program, or `on_arrival` has got it
    _is_logout_called = False  # whether `logout` was called while the handle was live
    _is_paced = False  # whether it has ended for another node's `end` or login, which waits for room as a move does
    _release_call: Future[object] | None = None  # the last call of its `on_release`, for callbacks.py
    if TYPE_CHECKING:  # `get_type_hints` could not resolve it.
        _remote: Remote  # set only in a worker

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
        self._waiters: list[Callable[[], object]] = []

    def __bool__(self) -> bool:
        if self._owns(self.session_id, self.epoch) and self._is_live:
            return True
        self._is_live = False
        return False

    @property
    def is_live(self) -> bool:
        """Whether you may serve this binding right now. `if handle:` is equivalent. Once false, it stays false.

        Check this before each packet. It only reads memory and never blocks, and you can do it from any thread. Prefer
        it to `if handle:`, because a `login` without `await` returns a coroutine, which is always true.
        """
        return self.__bool__()

    @property
    def value(self) -> bytes | None:
        """The data that the session carries to its next owner. Restore a client's state from this value."""
        return self.session.value

    def __repr__(self) -> str:
        state = "live" if self else self.reason or "ended"
        return f"<{type(self).__name__} {self.session_id}, epoch {self.epoch}, {self.binding.remote}: {state}>"

    def _note_write(self, session: Session, *, is_rebind: bool) -> None:
        """Show the session as a write has left it. Any write may reveal a rebind whose outcome was unknown.

        A save of an ended handle can find a binding that was never its own.
        """
        self.session = session
        if session.binding is not None and (is_rebind or self.reason is None):
            self.binding = session.binding

    def _end(self, reason: str, outlook: Outlook = LIVES_ON) -> None:
        self._is_live = False
        reason = END_REASONS.get(reason, reason)
        if self.reason is None:  # This block calls nothing, so no other thread can end the handle in the middle of it.
            self.move, self.is_final, self._is_paced = outlook
            self.reason = reason
        for wake in self._waiters.copy():
            with suppress(RuntimeError):  # The waiter's loop is closed.
                wake()

    @contextmanager
    def _watched(self, wake: Callable[[], object]) -> Iterator[None]:
        """Call `wake` when the handle ends. Check `reason` inside the block, because it may already have ended."""
        self._waiters.append(wake)
        try:
            yield
        finally:
            self._waiters.remove(wake)


class SessionHandle(BaseHandle):
    """Your permission to serve one session over one connection. You get it from `SessionHost` or `WorkerHost`.

    A handle is live until the session leaves this node, the node's lease lapses, or a newer binding replaces it, even
    on the same node. Check it before each packet, and drop the connection once it is not: a handle never becomes live
    again. To react without waiting for the next packet, use `wait_ended`.

    `session_id`, `epoch` and `binding` say whom it serves, and `session.owner` names this node. Once it has ended,
    `reason` says why, `move` says where the session is to go, and `is_final` says whether its life is to end.

    Use `async with handle:` to close it automatically.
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
        """Replace the session's value. Raises Rejected if the handle has ended, except inside its `on_release`.

        Calls may overlap. They take effect in the order in which they were made, and before a later `close`. Those that
        wait for a commit are merged: the next commit stores only the newest value, and completes them all.
        """
        await self._writes.save(self, plain(value), plain(timeout_ms))

    async def rebind(self, binding: Binding, *, timeout_ms: int | None = None) -> None:
        """Record that the client has a new address, as after a NAT rebinding. The handle stays live, with its epoch.

        **Validate the address first,** for example with a challenge that the client must answer from there. An attacker
        can resend an authentic packet from any address, and this call takes no proof and spends none.

        `binding`, `session`, listings and `on_arrival` then show the new binding, and the audit trail gets one event,
        `Rebound`. If the session already has this binding, nothing is written. Calls may overlap with each other and
        with `save`. They are ordered and merged as saves are, but a rebind never replaces a save, nor a save a rebind.

        Raises Rejected if the handle has ended, also inside its `on_release`. **No error ends the handle,** so go on
        serving the client at its new address, and call again later. During a rolling upgrade, this raises Unavailable
        with CHANGE_REFUSED until the cluster uses protocol level 6.
        """
        await self._writes.rebind(self, plain(binding), plain(timeout_ms))

    async def close(self) -> None:
        """End the handle when its connection is gone. The client can reconnect within `reattach_window_ms`.

        The session lasts for that whole window, unless it has a deadline, or `Node.renew` has shortened its TTL.

        This never fails, and does nothing if the handle has already ended. If the cluster cannot record the change now,
        the node retries in the background.
        """
        await self._writes.close(self)

    async def logout(self, *, timeout_ms: int | None = None) -> None:
        """End the session, so that its client must log in again. Raises Rejected if the handle has already ended.

        That includes a handle that you have closed. The host's `end` ends its session.

        The handle has ended afterwards, even if the call fails. The client can then still reconnect, so call this
        again: it retries the logout, unless the session has been bound or moved since, the node has restarted, or a
        worker has lost its connection. Meanwhile the node does not offer the session to `on_arrival`.
        """
        await self._writes.logout(self, plain(timeout_ms))


class BlockingSessionHandle(BaseHandle):
    """A `SessionHandle` for programs that use threads. Use `with handle:` to close it automatically."""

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
        self._run(self._writes.save(self, plain(value), plain(timeout_ms)))

    def rebind(self, binding: Binding, *, timeout_ms: int | None = None) -> None:
        """Record that the client has a new address. Validate that address first. See `SessionHandle.rebind`."""
        self._run(self._writes.rebind(self, plain(binding), plain(timeout_ms)))

    def close(self) -> None:
        """End the handle when its connection is gone. See `SessionHandle.close`."""
        if self.reason is None:
            with suppress(Unavailable):  # The node has stopped, which has ended the handle.
                self._run(self._writes.close(self))

    def logout(self, *, timeout_ms: int | None = None) -> None:
        """End the session. See `SessionHandle.logout`."""
        self._run(self._writes.logout(self, plain(timeout_ms)))
