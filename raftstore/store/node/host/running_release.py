"""Recognizes the calls that a host's `on_release` makes for its own session, and that would wait for that callback.

The mark is a context variable, so check it before a call crosses to another loop. The callback's tasks inherit it. The
callback may await such a task, as `asyncio.gather` does, or leave it to run later, and only time can tell which.

Workers use this module too, so it must not import the node.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple

from raftstore.errors import Rejected
from raftstore.store.node.host.handles import BaseHandle
from raftstore.store.node.serving.dispatch import Dispatcher
from raftstore.types import Reason

# How long a task of `on_release` waits for that callback to return, if its call needs the release. Then it is refused.
OWN_RELEASE_WAIT_S = 1.0


class _Mark(NamedTuple):
    dispatcher: Dispatcher  # It identifies the host, of which a process may have several.
    session_id: str
    task_id: int  # of the callback's task. The task itself would form a cycle with its context.
    returned: asyncio.Future[None]

    def is_inherited(self) -> bool:
        """Return whether the caller is another task. A blocking call runs on another loop, while the callback waits."""
        return asyncio.get_running_loop() is self.returned.get_loop() and id(asyncio.current_task()) != self.task_id


_mark: ContextVar[_Mark | None] = ContextVar("running_release", default=None)


async def call_marked(dispatcher: Dispatcher, on_release: Callable[[Any], object], handle: BaseHandle) -> object:
    """Run the callback, and return its result. Await this in a task of its own."""
    returned = asyncio.get_running_loop().create_future()
    _mark.set(_Mark(dispatcher, handle.session_id, id(asyncio.current_task()), returned))
    try:
        result = on_release(handle)
        return await result if inspect.isawaitable(result) else result
    finally:
        returned.set_result(None)


async def refuse_inside_release(
    dispatcher: Dispatcher, session_id: str | None, reason: Reason = Reason.SESSION_FROZEN
) -> None:
    """Raise Rejected if this host's `on_release` for this session is waiting for the caller."""
    mark = _mark.get()
    if mark is None or mark.returned.done() or (mark.dispatcher, mark.session_id) != (dispatcher, session_id):
        return
    if mark.is_inherited():
        await asyncio.wait([mark.returned], timeout=OWN_RELEASE_WAIT_S)
    if not mark.returned.done():
        detail = "its handle has ended, and this call would wait for the on_release that makes it"
        raise Rejected(reason, detail=detail, session_id=session_id)
