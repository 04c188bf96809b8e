"""The part of a worker that runs on the application's event loop: callbacks, and the confirmation of releases.

The connection has a loop of its own, so that a busy application keeps its deadline. That is safe for these reasons:

- **No deadline overtakes an event.** One thread reads both. It ends a released handle before it reads the next
  line, and never waits for the application to do so.
- **No release is confirmed between a check and a send.** The application may have found its handle live just before the
  connection's thread ended it. So the confirmation starts here, on the application's loop, even without an
  `on_release`. By then the step that made that check has ended, and every later step finds the handle ended.
- **A stuck application pins no session.** It confirms no release, so its worker stops renewing the deadline once this
  loop has not run for WORKER_STUCK_MS. When that deadline passes, no handle is live, as in a paused process.

A `BlockingWorkerHost` has no such loop, because any thread may use its handles. This part then runs on the connection's
loop, and the callbacks on their own threads.

Each release has its own task and timer, although these cost time, because it must outlive a canceled call and needs a
timeout. The program cannot cancel that task, so the node hears of every release, however its callback ends.
"""

import logging
from collections.abc import Callable
from contextlib import nullcontext, suppress
from contextvars import Context
from functools import partial
from typing import NamedTuple

from raftstore.host.arguments import last_value_from
from raftstore.host.callbacks import HostCallbacks, Options
from raftstore.host.dispatch import Dispatcher
from raftstore.host.handle import BaseHandle
from raftstore.host.notices import Notice
from raftstore.host.pacing import ReleasePacer
from raftstore.host.release_window import ReleaseWindow, run_one_by_one
from raftstore.system import backlog
from raftstore.system.backlog import Backlog
from raftstore.system.bridge import Inbox
from raftstore.system.clock import Clock
from raftstore.system.tasks import TaskSet

log = logging.getLogger("raftstore.worker")

WORKER_STUCK_MS = 3_000  # A `WorkerHost` whose application's event loop has not run for this long stops renewing.
WORKER_STOPPING = "WORKER_STOPPING"

_PROBLEM_CHARS_MAX = 200
_PACED_BY_THE_NODE = ("MOVED", "NODE_STOPPING")

Confirm = Callable[[bytes | None, str | None], object]  # receives the last value, or why the release has failed


class _Release(NamedTuple):
    handle: BaseHandle
    confirm: Confirm
    repeat: Callable[[], object]

    def __str__(self) -> str:
        return self.handle.session_id


class Application:
    """The connection's loop calls the public methods, which pass the work to `dispatcher.loop`.

    Any thread may call `drop` to close a handle.
    """

    def __init__(
        self, dispatcher: Dispatcher, options: Options, clock: Clock, drop: Callable[[BaseHandle], None]
    ) -> None:
        assert dispatcher.loop is not None
        self.loop = dispatcher.loop
        self.threads = dispatcher.threads
        self._dispatcher = dispatcher
        self._inbox = Inbox(self.loop, lambda: None)
        self._now_ns = clock.now_ns
        self.has_on_release = options.on_release is not None
        self.releases_one_by_one = self.has_on_release and run_one_by_one(dispatcher, [options.on_release])
        self.window = ReleaseWindow(clock, lambda: self.releases_one_by_one, backlog.BACKLOG_WORKERS_MAX)
        self._background_window = ReleaseWindow(clock, lambda: self.releases_one_by_one, is_eager=True)
        self._callbacks = HostCallbacks(dispatcher, options, drop)
        self._releases = Backlog(self._release_in_turn, is_protected=True)
        self._pacer = ReleasePacer(dispatcher)
        self._awaited = TaskSet()
        self._pinged_ns: int | None = None  # when the loop was asked to run, unless it has run since

    def _post(self, task: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # The loop is closed, so the connection is about to end.
            self._inbox.post(task)

    def is_stuck(self) -> bool:
        """Return whether the loop has stopped running. Call this periodically."""
        pinged_ns = self._pinged_ns
        if pinged_ns is None:
            self._pinged_ns = self._now_ns()
            self._post(self.note_running)
            return False
        return self._now_ns() - pinged_ns >= WORKER_STUCK_MS * 1_000_000

    def why_stuck(self) -> str:
        """Return why the loop does not run."""
        return self._dispatcher.why_undeliverable("worker", "BlockingWorkerHost") or "this host's event loop is blocked"

    def note_running(self) -> None:
        """Record that the loop runs. Call this on the application's loop."""
        self._pinged_ns = None

    def announce(self, handle: BaseHandle, vetoed: BaseHandle | None) -> None:
        """Give the program the handle of a session that has arrived."""
        self._post(partial(self._callbacks.announce, handle, vetoed))

    def give_notice(self, handle: BaseHandle, notice: Notice) -> None:
        """Tell the program where it should send a handle's client."""
        self._post(partial(self._callbacks.give_notice, handle, notice))

    def release(
        self, handle: BaseHandle, confirm: Confirm, repeat: Callable[[], object], context: Context | None
    ) -> None:
        """Release a handle that has ended, and then call `confirm` on the application's loop.

        `repeat` is called on any thread if a blocking callback succeeds after its timeout was confirmed.

        `context` is that of a blocking call that waits for this release. It may come from a callback, so the release
        must not wait behind other callbacks.
        """
        release = _Release(handle, confirm, repeat)
        if not self.has_on_release:
            self._post(partial(confirm, None, None))
        elif context is None:
            self._post(partial(self._releases.add, release))
        else:
            self._post(partial(self._release_now, release, context.copy()))

    def cancel(self) -> None:
        """Cancel the pending callbacks."""
        self._post(self._callbacks.cancel)
        self._post(self._releases.cancel)

    def _release_now(self, release: _Release, context: Context) -> None:
        self._awaited.add(self.loop.create_task(self._release(release), context=context))

    async def _release_in_turn(self, release: _Release) -> None:
        window = self._window_for(release)
        async with window.room(release.handle.session_id) if self._needs_room(release) else nullcontext():
            await self._pacer.wait()
            await self._release(release)

    def _window_for(self, release: _Release) -> ReleaseWindow:
        """The worker's stop ends its handles at the pace of `window`. Any other handle has ended regardless."""
        return self.window if release.handle.reason == WORKER_STOPPING else self._background_window

    def _needs_room(self, release: _Release) -> bool:
        """The node paces its moves and its stop. While the worker is ready, callers wait for the other releases."""
        if release.handle._is_paced or release.handle.reason in _PACED_BY_THE_NODE:
            return False
        return self.releases_one_by_one or self._dispatcher.are_all_leaving()

    async def _release(self, release: _Release) -> None:
        try:
            with self._window_for(release).measuring(release.handle.session_id):
                result = await self._callbacks.release(release.handle)
        except Exception as problem:
            log.exception("on_release failed or timed out for session %s. The worker continues.", release)
            release.confirm(None, ascii(problem)[:_PROBLEM_CHARS_MAX])
            self._callbacks.on_late_success(release.handle, release.repeat)
        else:
            release.confirm(last_value_from(result, release.handle.session_id, log), None)
