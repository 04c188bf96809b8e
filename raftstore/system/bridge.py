"""Carries requests to the node's event loop, and answers back to callers in other threads and on other event loops.

The node's loop runs in a dedicated thread, so it keeps running while the program waits for something. It still shares
the GIL with the program: a long call that holds the GIL, such as `json.loads` on a large document, stalls the node too.

Waking another loop costs a system call, so requests are batched in an `Inbox`, answers are batched in the `Bridge`, and
each wake-up handles everything that has accumulated.

The node's loop empties the inbox on every iteration, and answers OVERLOADED to requests beyond
`limits.pending_ops_max`. If the loop stalls, `Node` refuses new requests once INBOX_MAX are waiting. Each answer
belongs to a waiting caller, so the answers need no limit of their own.

**Calls keep their order.** The inbox is first in, first out, and so are the first steps of the tasks that it creates.
A coroutine starts one iteration after its batch, so a function that is posted later may overtake it.

**A result precedes the callbacks that follow it.** An answer is queued in the very step that produces it. The node
calls `send_answers` before it posts a callback about a session or a handle, so the answer reaches the caller's loop
first. There a caller takes one iteration to resume, and the dispatcher delays each callback by as much. A blocking call
runs on that loop too, so it has its result before the callback is passed to a thread. The two threads then race.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future as ThreadFuture
from contextvars import copy_context
from functools import partial
from typing import Any

from raftstore.errors import Unavailable
from raftstore.system.threads import LoopThread, fulfil, loop_has_ended
from raftstore.types import Reason

Task = Callable[[], object]
Deliver = Callable[[Any], None]

INBOX_MAX = 65_536  # How many requests may wait for the node's loop. Further ones are refused with OVERLOADED.
CALL_WAIT_S = 10.0  # how long `Bridge.call` waits for the node's thread
CLOSE_GRACE_S = 0.5  # how long `Bridge.close` lets pending tasks notice that the node has stopped


class Inbox:
    """A queue of functions that any thread can submit to run on the node's loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, then: Task) -> None:
        self._loop = loop
        self._then = then  # called after each batch of tasks
        self._tasks: deque[Task] = deque()
        self._woken = False  # whether the loop is going to call `_drain`

    @property
    def is_full(self) -> bool:
        """Whether the loop is stalled with so many waiting tasks that callers must not add more requests."""
        return len(self._tasks) >= INBOX_MAX

    def post(self, task: Task) -> None:
        """Call `task` on the node's loop. Tasks keep their order. Raises RuntimeError if that loop is closed.

        This works even if the inbox is full, because a cancelled caller must always be able to notify the node.
        """
        self._tasks.append(task)
        if not self._woken:
            self._wake()

    def _wake(self) -> None:
        self._woken = True
        try:
            self._loop.call_soon_threadsafe(self._drain)
        except RuntimeError:
            # The loop is closed. The next caller must get this error too, rather than wait forever.
            self._woken = False
            raise

    def _drain(self) -> None:
        # Reset this before reading the queue, so that a thread that adds a task after the last read wakes the loop
        # again.
        self._woken = False
        tasks = self._tasks
        try:
            while tasks:
                tasks.popleft()()
        finally:
            if tasks and not self._woken:
                self._wake()  # A task raised an exception. The others must still run.
            self._then()


def settle[T](future: asyncio.Future[T], result: T) -> None:
    """Give a caller its result, unless it was cancelled."""
    if not future.done():
        future.set_result(result)


def _settle_all(answers: list[tuple[asyncio.Future[Any], object]]) -> None:
    for future, result in answers:
        settle(future, result)


def _begin_or_fail(begin: Callable[[Deliver], object], deliver: Deliver, future: asyncio.Future[Any]) -> None:
    """Begin a request, and pass an error on to its caller, who would otherwise wait forever."""
    try:
        begin(deliver)
    except Exception as problem:
        future.get_loop().call_soon_threadsafe(_fail, future, problem)


def _fail(future: asyncio.Future[Any], problem: Exception) -> None:
    if future.done():
        raise problem  # The caller has gone, so its loop logs the error.
    future.set_exception(problem)


class Bridge:
    """The node's event loop, as callers in other threads see it.

    With a `thread_name`, the bridge runs the loop in a thread with that name. `then` is called on the loop after each
    batch of requests.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, thread_name: str | None, then: Task) -> None:
        self.loop = loop
        self.inbox = Inbox(loop, then)
        # The answers collected in this loop iteration, keyed by the event loop that each caller is waiting on.
        self._answers: dict[asyncio.AbstractEventLoop, list[tuple[asyncio.Future[Any], object]]] = {}
        self._waiting: dict[
            asyncio.Future[Any], object
        ] = {}  # callers, with the answer that each gets if the loop ends
        self._calls: dict[BridgeCall[Any], None] = {}  # those that have not finished, even if their callers have left
        self._thread: LoopThread | None = None
        if thread_name is not None:
            self._thread = LoopThread(thread_name)
            self._thread.ended.add_done_callback(self._answer_all)
            self._thread.start(loop)

    @property
    def has_ended(self) -> bool:
        """Whether the loop will never run again."""
        return self.loop.is_closed() if self._thread is None else self._thread.has_ended

    @property
    def is_forked(self) -> bool:
        """Whether the loop's thread belongs to a parent process."""
        return self._thread is not None and self._thread.is_forked

    async def run[T](self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine on the node's loop and return its result. Raises Unavailable if that loop ends first."""
        if self.loop is asyncio.get_running_loop():
            return await work
        return await BridgeCall(self, work).run()

    async def ask[T](
        self, begin: Callable[[Deliver], object], if_it_ends: T, future: asyncio.Future[T] | None = None
    ) -> T:
        """Call `begin(deliver)` on the node's loop, and return whatever it later passes to `deliver`.

        Raises what `begin` raises. Returns `if_it_ends` if the loop ends before there is an answer. A caller that
        passes the `future` for the answer can end the wait by settling it.
        """
        loop = asyncio.get_running_loop()
        future = future or loop.create_future()
        self._waiting[future] = if_it_ends  # Do this before posting the request, because the loop may end at any time.
        try:
            if loop is self.loop:
                begin(partial(settle, future))
            elif self.has_ended:
                return if_it_ends
            else:
                try:
                    self.inbox.post(partial(_begin_or_fail, begin, partial(self._answer, loop, future), future))
                except RuntimeError:
                    return if_it_ends
            return await future
        finally:
            del self._waiting[future]

    def call[T](self, function: Callable[[], T]) -> T:
        """Call a quick function on the node's thread, and block until it returns. Any thread may use this.

        The node's state may only be accessed on that thread. Raises Unavailable if the thread does not run the function
        within CALL_WAIT_S seconds.
        """
        if _running_loop() is self.loop:
            return function()
        done: ThreadFuture[T] = ThreadFuture()
        try:
            self.inbox.post(partial(fulfil, done, function))
        except RuntimeError:
            raise loop_has_ended() from None
        try:
            return done.result(CALL_WAIT_S)
        except TimeoutError:
            if done.done():  # The function itself raised the TimeoutError.
                raise
            done.cancel()  # A refused request has no later effect.
            if self.has_ended:
                raise loop_has_ended() from None
            problem = f"the node's event loop has not responded for {CALL_WAIT_S:g} s; find out what is blocking it"
            raise Unavailable(Reason.OVERLOADED, problem) from None

    def _answer[T](self, caller_loop: asyncio.AbstractEventLoop, future: asyncio.Future[T], result: T) -> None:
        """Queue a caller's answer, to be sent with the rest of the batch on the next iteration of the node's loop."""
        if not self._answers:
            self.loop.call_soon(self.send_answers)
        self._answers.setdefault(caller_loop, []).append((future, result))

    def send_answers(self) -> None:
        """Send the queued answers now, rather than on the next loop iteration."""
        gathered, self._answers = self._answers, {}
        for caller_loop, answers in gathered.items():
            with contextlib.suppress(RuntimeError):  # The callers' loop is closed, so no one is waiting there.
                caller_loop.call_soon_threadsafe(_settle_all, answers)

    def close_soon(self) -> None:
        """Stop the loop's thread, if it has one, and answer all callers that are still waiting. This does not wait."""
        if self._thread is not None:
            self._thread.stop(CLOSE_GRACE_S)

    async def close(self) -> None:
        """Like `close_soon`, but return only when the thread has ended."""
        self.close_soon()
        if self._thread is not None:
            await asyncio.wrap_future(self._thread.ended)

    def _answer_all(self, _ended: ThreadFuture[None]) -> None:
        """Answer the callers after the node's thread has exited, whether by a stop or an error."""
        self.send_answers()
        for call in self._calls.copy():
            call.discard()
        for future, answer in list(self._waiting.items()):
            with contextlib.suppress(RuntimeError):  # The caller's loop has ended too.
                future.get_loop().call_soon_threadsafe(settle, future, answer)


class BridgeCall[T]:
    """One coroutine's trip from a caller's loop to the node's and back. It runs in a copy of the caller's context."""

    __slots__ = ("_bridge", "_context", "_has_finished", "_problem", "_result", "_task", "_work")

    _result: T

    def __init__(self, bridge: Bridge, work: Coroutine[object, None, T]) -> None:
        self._bridge = bridge
        self._work = work
        self._context = copy_context()
        self._has_finished: asyncio.Future[bool] = asyncio.get_running_loop().create_future()  # False if it never will
        self._problem: BaseException | None = None
        self._task: asyncio.Task[None] | None = None

    # --- on the caller's loop -----------------------------------------------------------------------------------------
    async def run(self) -> T:
        """Return the coroutine's result. Raises Unavailable if the node's loop ends first."""
        bridge = self._bridge
        bridge._waiting[self._has_finished] = False  # Do this before posting, because the loop may end at any time.
        bridge._calls[self] = None
        try:
            if bridge.has_ended or not self._post(self._start):
                self.discard()
                raise loop_has_ended()
            if not await self._has_finished:
                raise loop_has_ended()
        except asyncio.CancelledError:
            self._post(self._cancel)
            raise
        finally:
            del bridge._waiting[self._has_finished]
        if self._problem is None:
            return self._result
        try:
            raise self._problem
        finally:
            self._problem = None  # Its traceback refers to this object, and only the collector could free that cycle.

    def give_up(self, problem: Exception) -> None:
        """Cancel the coroutine, and let `run` raise this error, unless it already has its answer."""
        if not self._has_finished.done():
            self._has_finished.set_exception(problem)
            self._post(self._cancel)

    def _post(self, task: Task) -> bool:
        try:
            self._bridge.inbox.post(task)
        except RuntimeError:
            return False
        return True

    # --- on the node's loop -------------------------------------------------------------------------------------------
    def _start(self) -> None:
        self._task = self._bridge.loop.create_task(self._work_and_answer(), context=self._context)

    async def _work_and_answer(self) -> None:
        """Run the work, and send its outcome to the caller's loop.

        A done callback would answer one iteration later, when the node may already have posted a callback.
        """
        try:
            self._result = await self._work
        except GeneratorExit, KeyboardInterrupt, SystemExit:  # The loop is ending, and that answers the caller.
            raise
        except BaseException as problem:
            self._problem = problem
        self._bridge._calls.pop(self, None)
        self._bridge._answer(self._has_finished.get_loop(), self._has_finished, True)

    def _cancel(self) -> None:
        """Cancel the task. This queues behind the task's first step, so that the coroutine always gets to clean up."""
        if self._task is not None:
            self._bridge.loop.call_soon(self._task.cancel)

    # --- after that loop has ended ------------------------------------------------------------------------------------
    def discard(self) -> None:
        """Close the coroutines, which will never finish. Any thread may call this."""
        self._bridge._calls.pop(self, None)
        for coroutine in filter(None, (self._work, None if self._task is None else self._task.get_coro())):
            with contextlib.suppress(RuntimeError, ValueError):  # Its clean-up needs the loop, or it is being closed.
                coroutine.close()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
