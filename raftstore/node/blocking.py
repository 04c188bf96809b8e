"""`BlockingNode` offers the methods of `Node` to threaded programs. Each call blocks until it is done.

It awaits the methods of a `Node` on an event loop in a dedicated thread. No application code runs on that loop, so
every call meets its timeout. Callbacks run on other threads (callback_threads.py).
"""

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from contextlib import suppress
from typing import Any, Concatenate, Self, cast, overload

from uvloop import new_event_loop

from raftstore.config import ClusterConfig
from raftstore.errors import Unavailable
from raftstore.host.callback_threads import CallbackThreads
from raftstore.host.plain_callbacks import HIDE_LOOP, wrapped_if_plain
from raftstore.node.node import START_TIMEOUT_MS, Node
from raftstore.status import AuditEvent
from raftstore.system.interpreter_exit import ExitStop
from raftstore.system.threads import LoopThread
from raftstore.system.unique import Unique, view_of
from raftstore.types import Reason

LAST_ANSWERS_S = 5.0  # how long a stop waits for calls in progress, and then for callbacks, before proceeding


def _waits[**P, T](
    method: Callable[Concatenate[Node, P], Coroutine[object, None, T]],
) -> Callable[Concatenate[BlockingNode, P], T]:
    """Wrap a coroutine method of `Node` in a method that blocks the calling thread."""

    @functools.wraps(method)
    def call(self: BlockingNode, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run(method(self._node, *args, **kwargs))

    return call


def _same[**P, T](method: Callable[Concatenate[Node, P], T]) -> Callable[Concatenate[BlockingNode, P], T]:
    """Wrap a thread-safe method of `Node` in a method that calls it directly."""

    @functools.wraps(method)
    def call(self: BlockingNode, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._node, *args, **kwargs)

    return call


def _registers[**P](method: Callable[Concatenate[Node, P], None]) -> Callable[Concatenate[BlockingNode, P], None]:
    """Wrap a method of `Node` that registers a callback, so that `hide_loop` applies to that callback."""
    register: Callable[..., None] = method

    @functools.wraps(method)
    def call(self: BlockingNode, /, callback: Callable[..., object] | None) -> None:
        register(self._node, wrapped_if_plain(callback, self._hide_loop))

    return cast("Callable[Concatenate[BlockingNode, P], None]", call)


class BlockingNode(Unique):
    """A `Node` for programs that use threads instead of asyncio.

    It has the same methods as `Node`. You can call them from any thread, and each call blocks until it is done.

    Callbacks run in order, one at a time, on a dedicated thread. An `async def` callback runs as a task on that
    thread's event loop. A callback that blocks delays later callbacks, but not your calls. The exception is a call that
    needs `on_release`: if that has not started within three seconds, the call fails and leaves the session where it is.

    A callback may call the node. If that call needs `on_release`, as `detach` does, `on_release` runs on another thread
    while the callback waits. To avoid a deadlock, do not make such a call while holding a lock that `on_release` takes.

    **A plain function sees no running event loop,** so it can use Django or `asyncio.run`, but not
    `asyncio.create_task`. An `async def`, or an awaitable that a function returns, runs on the loop. With
    `hide_loop=False`, plain functions run inside the loop too. The option is also the default for this node's
    `BlockingSessionHost`, and changes neither the order, the timeouts nor the threads.

    A callback can count only on the context variables that it sets itself, and only until it returns. It may see those
    of a local call that has caused it, but it sees none when another node takes the session. So enter what it needs,
    such as Flask's `app.app_context()`, inside the callback. This holds for every kind of node and host.

    **A node that is still running stops when the interpreter exits,** and so does a `BlockingWorkerHost`:

    - The stop waits until your threads that are not daemons have ended.
    - The `atexit` handlers that you register after you have created the node run before the stop, and the others after
      it.
    - Callbacks can use an executor, unless the stop has to wait for a thread. Then only `asyncio.to_thread` in an
      `async def` callback works, so call `stop` yourself.
    - Nothing stops if the program calls `os._exit`, or a signal kills it. That includes SIGTERM, unless your handler
      for it calls `sys.exit`.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_id: str,
        *,
        insecure: bool = False,
        api: bool = True,
        wait_for_address: bool = False,
        health_port: int = 0,
        hide_loop: bool = True,
    ) -> None:
        HIDE_LOOP.validate(hide_loop)
        self._hide_loop = hide_loop
        self._node = Node(
            config, node_id, insecure=insecure, api=api, wait_for_address=wait_for_address, health_port=health_port
        )
        self._calls = LoopThread(f"raftstore-{self.node_id}-calls")
        self._callbacks = CallbackThreads(f"raftstore-{self.node_id}-callbacks")
        self._node._runtime.dispatcher.threads = self._callbacks
        self._at_exit = ExitStop()

    @property
    def node_id(self) -> str:
        """The id of this node in `cluster.conf`."""
        return self._node.node_id

    @property
    def config(self) -> ClusterConfig:
        """The configuration that this node was created with."""
        return self._node.config

    def _run[T](self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine on the loop for calls, in the caller's context, and block until it finishes."""
        if not self._calls.is_running:
            work.close()
            raise self._node.not_running()
        return self._callbacks.call(self._calls, work)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self.stop()

    def start(self, *, wait_ms: int | None = START_TIMEOUT_MS) -> None:
        """Start the node, and return when it is ready. See `Node.start`."""
        if self._calls.thread is not None:  # A second loop would replace the one that the node runs on.
            raise Unavailable(Reason.NODE_STOPPING, f"{self._node.node_id} was already started once; create a new node")
        self._calls.start(new_event_loop())  # Not in the constructor, because the program may fork in between.
        try:
            self._callbacks.start()
            self._at_exit.arm(self.stop)
            self._run(self._node.start(wait_ms=wait_ms))
        except BaseException:
            self._end()
            raise

    def stop(self, *, drain: bool = False, release_timeout_ms: int | None = None) -> None:
        """Shut the node down gracefully. See `Node.stop`.

        Finally, it waits up to five seconds for pending and running callbacks.

        If you do not call this, the node stops when the interpreter exits, except in a forked child. The docstring of
        `BlockingNode` has the rules.
        """
        if self._calls.is_running:
            with suppress(Unavailable):  # Another thread has already stopped the node.
                self._run(self._node.stop(drain=drain, release_timeout_ms=release_timeout_ms))
            self._end()

    def _end(self) -> None:
        """Stop the threads once the other callers have their results and the last callbacks have run."""
        self._at_exit.disarm()
        self._calls.stop(LAST_ANSWERS_S)
        self._calls.ended.result()
        self._callbacks.stop(LAST_ANSWERS_S)

    @property
    def lease_until_ns(self) -> int:
        """The time after which this node may not act for any session. See `Node.lease_until_ns`."""
        return self._node.lease_until_ns

    def asked_by(self, name: str) -> Self:
        """Return a view of this node that attributes changes to `name`. See `Node.asked_by`."""
        same = view_of(self)
        same._node = self._node.asked_by(name)
        return same

    @overload
    def events(self, after: int = 0, *, cluster_id: None = None) -> Iterator[dict[str, Any]]: ...
    @overload
    def events(self, after: int = 0, *, cluster_id: str) -> Iterator[AuditEvent]: ...
    def events(self, after: int = 0, *, cluster_id: str | None = None) -> Iterator[Mapping[str, Any]]:
        """Iterate over the audit events after number `after`, blocking for new ones. See `Node.events`."""
        batches = self._node._event_batches(after, cluster_id)
        while True:
            yield from self._run(_next(batches, []))

    def snapshot(self, *, consistency: str = "linearizable") -> Iterator[bytes]:
        """Iterate over the bytes of a file that holds the state of the whole cluster. See `Node.snapshot`."""
        pieces = self._node.snapshot(consistency=consistency)
        try:
            while (piece := self._run(_next(pieces, b""))) != b"":
                yield piece
        finally:
            self._run(pieces.aclose())

    create = _waits(Node.create)
    attach = _waits(Node.attach)
    reattach = _waits(Node.reattach)
    detach = _waits(Node.detach)
    renew = _waits(Node.renew)
    set_value = _waits(Node.set_value)
    migrate = _waits(Node.migrate)
    resume = _waits(Node.resume)
    failover = _waits(Node.failover)
    terminate = _waits(Node.terminate)
    get = _waits(Node.get)
    list_sessions = _waits(Node.list_sessions)
    table = _same(Node.table)
    read_table = _waits(Node.read_table)
    change_table = _waits(Node.change_table)
    end = _waits(Node.end)
    drain = _waits(Node.drain)
    undrain = _waits(Node.undrain)
    failover_all = _waits(Node.failover_all)
    bootstrap = _waits(Node.bootstrap)
    cluster_map = _same(Node.cluster_map)
    change_map = _waits(Node.change_map)
    transfer_leadership = _waits(Node.transfer_leadership)
    wait_ready = _waits(Node.wait_ready)
    wait_failed = _waits(Node.wait_failed)
    owns = _same(Node.owns)
    owned_epoch = _same(Node.owned_epoch)
    promise = _waits(Node.promise)
    preferred_owner = _same(Node.preferred_owner)
    public_address = _same(Node.public_address)
    status = _same(Node.status)
    explain = _same(Node.explain)
    outcome = _same(Node.outcome)
    ready = _same(Node.ready)
    settled = _same(Node.settled)
    alive = _same(Node.alive)
    cluster_id = _same(Node.cluster_id)
    audit_end = _same(Node.audit_end)
    successors = _same(Node.successors)
    isolate = _same(Node.isolate)
    on_fenced = _registers(Node.on_fenced)
    on_assigned = _registers(Node.on_assigned)
    on_release = _registers(Node.on_release)
    on_node_gone = _registers(Node.on_node_gone)
    on_node_back = _registers(Node.on_node_back)
    on_late_commit = _registers(Node.on_late_commit)
    on_table_changed = _registers(Node.on_table_changed)


async def _next[T](items: AsyncIterator[T], end: T) -> T:
    return await anext(items, end)
