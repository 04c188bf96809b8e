"""A worker's handles, from the node's message to their release, and the callbacks for them.

A new handle is held back until the worker has a valid deadline, because it would otherwise be permanently false. It
also waits for the `on_release` of its session's previous handle, because the node does not wait for a worker that it
has given up on.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from typing import Any

from raftstore.client.reading import session_from
from raftstore.client.worker.link import NodeLink
from raftstore.store.node.dispatch import Dispatcher
from raftstore.store.node.host.arguments import last_value_from
from raftstore.store.node.host.backlog import Backlog
from raftstore.store.node.host.handles import BaseHandle, MakeHandle, Writes
from raftstore.store.node.workers.wire import Message, encoded
from raftstore.system.wording import counted

log = logging.getLogger("raftstore.worker")

LEASE_LAPSED = "LEASE_LAPSED"
CONNECTION_LOST = "CONNECTION_LOST"
WORKER_STOPPING = "WORKER_STOPPING"

_PROBLEM_CHARS_MAX = 200

Deliver = Callable[[BaseHandle | None], object]  # receives the handle, or None if it ended before the program saw it


@dataclass(eq=False, slots=True)
class Held:
    """A handle, until the node has been notified of its release."""

    link: NodeLink
    number: int
    handle: BaseHandle
    deliver: Deliver | None  # None once the program has the handle
    is_releasing: bool = False

    def __str__(self) -> str:
        return self.handle.session_id


class HeldHandles:
    """Used only on the worker's event loop. It observes each connection in turn."""

    def __init__(
        self,
        make_handle: MakeHandle,
        writes: Writes,
        dispatcher: Dispatcher,
        on_arrival: Callable[[Any], object] | None,
        on_release: Callable[[Any], object] | None,
    ) -> None:
        self._make_handle = make_handle
        self._writes = writes
        self._dispatcher = dispatcher
        self._on_arrival = on_arrival
        self._on_release = on_release
        self._by_handle: dict[BaseHandle, Held] = {}
        self._by_number: dict[tuple[NodeLink, int], Held] = {}
        self._undelivered: dict[Held, None] = {}
        self._releasing: dict[str, list[Held]] = {}  # by session, the new handles that wait for its `on_release`
        self._failed: dict[str, Held] = {}  # by session, the handle whose `on_release` may be retried
        self._backlog = Backlog(self._call_on_release)
        self._tasks: set[asyncio.Task[None]] = set()
        self.is_stopping = False
        # By session, the context of a call in flight. It tells `CallbackThreads` which callback waits for a release.
        self.contexts: dict[str | None, Context] = {}

    @property
    def is_releasing(self) -> bool:
        """Whether an `on_release` is running or pending."""
        return bool(self._releasing)

    def find(self, handle: BaseHandle) -> Held | None:
        """Return what is known about a handle, or None if it is released."""
        return self._by_handle.get(handle)

    # --- new handles -----------------------------------------------------------------------------------------------
    def open(self, link: NodeLink, message: Message, deliver: Deliver) -> None:
        """Create the handle that a message describes, and deliver it as soon as the program may serve it."""
        handle = self._make_handle(session_from(message["session"]), link.holds, self._writes)
        held = Held(link, message["handle"], handle, deliver)
        self._by_handle[handle] = self._by_number[link, held.number] = held
        if self.is_stopping:
            self.end(held, WORKER_STOPPING)
        else:
            self._undelivered[held] = None
            self._deliver(held)

    def _deliver(self, held: Held) -> None:
        if held.deliver is None or not held.link.holds():
            return
        if (waiting := self._releasing.get(held.handle.session_id)) is not None:
            waiting.append(held)
            return
        if failed := self._failed.get(held.handle.session_id):  # Another attempt could tear down the new binding.
            self._forget(failed)
        deliver, held.deliver = held.deliver, None
        del self._undelivered[held]
        deliver(held.handle)

    def arrived(self, link: NodeLink, event: Message) -> None:
        self.open(link, event, self._announce)

    def _announce(self, handle: BaseHandle | None) -> None:
        if handle is not None:
            self._dispatcher.notify(self._call_on_arrival, handle)

    async def _call_on_arrival(self, handle: BaseHandle) -> None:
        """If the callback fails, nothing holds the handle, and the node would keep its session alive."""
        assert self._on_arrival is not None
        try:
            result = self._on_arrival(handle)
            if inspect.isawaitable(result):
                await result
        except Exception:
            self._dispatcher.post(lambda: self.drop(handle))
            raise

    def drop(self, handle: BaseHandle) -> None:
        """Close a handle that the program does not want, in the background."""
        self._keep(asyncio.get_running_loop().create_task(self._writes.close(handle)))

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- connection events -----------------------------------------------------------------------------------------
    def ended(self, link: NodeLink, number: int, reason: str) -> None:
        held = self._by_number.get((link, number))
        if held is not None:  # Otherwise the confirmation crossed this event in flight.
            self.end(held, reason)

    def forget(self, link: NodeLink, number: int) -> None:
        if held := self._by_number.get((link, number)):
            self._forget(held)

    def lapsed(self, link: NodeLink) -> None:
        live = [held for held in self._of(link) if held.deliver is None and held.handle.reason is None]
        if live:
            log.warning("this worker's deadline has passed, so it loses %s", counted(len(live), "session"))
        for held in live:
            self.end(held, LEASE_LAPSED)

    def renewed(self, link: NodeLink) -> None:
        for held in list(self._undelivered):
            self._deliver(held)

    def disconnected(self, link: NodeLink) -> None:
        for held in self._of(link):
            self.end(held, CONNECTION_LOST)

    def stop(self) -> None:
        """End all handles, and those that arrive from now on."""
        self.is_stopping = True
        for held in list(self._by_handle.values()):
            self.end(held, WORKER_STOPPING)

    def cancel(self) -> None:
        """Cancel the pending callbacks."""
        self._backlog.cancel()

    def _of(self, link: NodeLink) -> list[Held]:
        return [held for held in self._by_handle.values() if held.link is link]

    # --- releases --------------------------------------------------------------------------------------------------
    def end(self, held: Held, reason: str) -> None:
        """Make the handle false, call `on_release` unless it is already running, and then notify the node."""
        held.handle._end(reason)
        if held.deliver is not None:
            deliver, held.deliver = held.deliver, None
            self._undelivered.pop(held, None)
            self._confirm(held, None)
            deliver(None)
        elif self._on_release is None:
            self._confirm(held, None)
        elif not held.is_releasing:
            self._begin_release(held)

    def _begin_release(self, held: Held) -> None:
        held.is_releasing = True
        self._releasing.setdefault(held.handle.session_id, [])
        if (context := self.contexts.get(held.handle.session_id)) is not None:
            self._keep(asyncio.get_running_loop().create_task(self._call_on_release(held), context=context.copy()))
        else:
            self._backlog.add(held)

    async def _call_on_release(self, held: Held) -> None:
        assert self._on_release is not None
        try:
            result = await self._dispatcher.run_release([self._on_release], held.handle)
        except Exception as problem:
            log.exception("on_release failed or timed out for session %s. The worker continues.", held)
            held.link.send({"op": "released", "handle": held.number, "problem": ascii(problem)[:_PROBLEM_CHARS_MAX]})
            if held.link.is_connected and held.handle in self._by_handle:
                self._failed[held.handle.session_id] = held
            else:  # The node will not retry.
                self._forget(held)
        else:
            self._confirm(held, last_value_from(result, held.handle.session_id, log))
        finally:
            held.is_releasing = False
            for successor in self._releasing.pop(held.handle.session_id, ()):
                self._deliver(successor)

    def _confirm(self, held: Held, value: bytes | None) -> None:
        if value is not None and not held.link.is_connected:
            log.warning("the last value of session %s was not saved, because the connection to the node is lost", held)
        held.link.send({"op": "released", "handle": held.number, "value": encoded(value)})
        self._forget(held)

    def _forget(self, held: Held) -> None:
        if self._failed.get(held.handle.session_id) is held:
            del self._failed[held.handle.session_id]
        self._by_handle.pop(held.handle, None)
        self._by_number.pop((held.link, held.number), None)
