"""`BlockingNode` offers the methods of `Node` to programs with threads. Each call blocks until it is done.

It awaits the methods of a `Node` on an event loop in a thread of its own. None of the program's code runs on that loop,
so each call ends in time. The callbacks have other threads (callback_threads.py).
"""

from __future__ import annotations

import asyncio
import copy
import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Concatenate, ParamSpec, Self, TypeVar

from raftstore.config import ClusterConfig
from raftstore.errors import Unavailable
from raftstore.store.audit.lines import Line
from raftstore.store.node.callback_threads import CallbackThreads
from raftstore.store.node.node import START_TIMEOUT_MS, Node
from raftstore.system.threads import LoopThread
from raftstore.types import Reason

P = ParamSpec("P")
T = TypeVar("T")

LAST_ANSWERS_S = 5.0  # how long a stop waits for calls that are under way, and then for callbacks. Then it goes on.


def _waits(
    method: Callable[Concatenate[Node, P], Coroutine[object, None, T]],
) -> Callable[Concatenate[BlockingNode, P], T]:
    """Make a method that lets the calling thread wait for a coroutine of `Node`."""

    @functools.wraps(method)
    def call(self: BlockingNode, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run(method(self._node, *args, **kwargs))

    return call


def _same(method: Callable[Concatenate[Node, P], T]) -> Callable[Concatenate[BlockingNode, P], T]:
    """Make a method that calls the one of `Node` directly, because any thread may call that."""

    @functools.wraps(method)
    def call(self: BlockingNode, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._node, *args, **kwargs)

    return call


class BlockingNode:
    """`Node` for programs with threads. Any thread may call it, and each call blocks until it is done.

    Callbacks run in order, one after the other, on a thread of their own. An `async def` runs as a task on the event
    loop of that thread. A callback that blocks delays the later callbacks, but no call. A call that needs `on_release`
    waits three seconds for it, and then the session stays.

    A callback may call the node. If that call needs `on_release`, as `detach` does, `on_release` runs on another thread
    while the callback waits. So hold no lock during such a call that `on_release` takes.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_id: str,
        *,
        insecure: bool = False,
        api: bool = False,
        wait_for_address: bool = False,
    ) -> None:
        self._node = Node(config, node_id, insecure=insecure, api=api, wait_for_address=wait_for_address)
        self._calls = LoopThread(f"raftstore-{node_id}-calls")
        self._callbacks = CallbackThreads(f"raftstore-{node_id}-callbacks")
        self._node._runtime.dispatcher.threads = self._callbacks

    @property
    def node_id(self) -> str:
        """The id of this node in `cluster.conf`."""
        return self._node.node_id

    @property
    def config(self) -> ClusterConfig:
        """The configuration that this node was made with."""
        return self._node.config

    def _run(self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine on the loop for calls, in the caller's context, and block until it has ended."""
        if not self._calls.is_running:
            work.close()
            raise self._node.not_running()
        with self._callbacks.calling():
            call = self._calls.submit(work)
            try:
                return call.result()
            finally:
                call.cancel()  # This thread may have been interrupted, for example by Ctrl-C, and then nobody waits.

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self.stop()

    def start(self, *, wait_ms: int | None = START_TIMEOUT_MS) -> None:
        """Start the node, and return when it is ready. See `Node.start`."""
        if self._calls.thread is not None:  # A second loop would take the place of the one on which the node runs.
            raise Unavailable(Reason.NODE_STOPPING, f"{self._node.node_id} was started before, so make a new node")
        self._calls.start(asyncio.new_event_loop())  # Not in the constructor, because a fork may come between the two.
        try:
            self._callbacks.start()
            self._run(self._node.start(wait_ms=wait_ms))
        except BaseException:
            self._end()
            raise

    def stop(self, *, drain: bool = False) -> None:
        """Shut the node down gracefully. See `Node.stop`.

        At the end it waits up to five seconds for callbacks that are still due or running.
        """
        if self._calls.is_running:
            with suppress(Unavailable):  # Another thread has stopped the node meanwhile.
                self._run(self._node.stop(drain=drain))
            self._end()

    def _end(self) -> None:
        """End the threads, after the other callers have their answers and the last callbacks have run."""
        self._calls.stop(LAST_ANSWERS_S)
        self._calls.ended.result()
        self._callbacks.stop(LAST_ANSWERS_S)

    @property
    def lease_until_ns(self) -> int:
        """From when on this node may not act for any session. See `Node.lease_until_ns`."""
        return self._node.lease_until_ns

    def asked_by(self, name: str) -> Self:
        """Return this running node for somebody else. See `Node.asked_by`."""
        same = copy.copy(self)
        same._node = self._node.asked_by(name)
        return same

    def events(self, after: int = 0) -> Iterator[Line]:
        """Iterate over the audit events after number `after`, and block until there is a new one. See `Node.events`."""
        events = self._node.events(after)
        while True:
            yield self._run(_next(events, {}))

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
    alive = _same(Node.alive)
    audit_end = _same(Node.audit_end)
    successors = _same(Node.successors)
    isolate = _same(Node.isolate)
    on_fenced = _same(Node.on_fenced)
    on_assigned = _same(Node.on_assigned)
    on_release = _same(Node.on_release)
    on_node_gone = _same(Node.on_node_gone)
    on_node_back = _same(Node.on_node_back)
    on_late_commit = _same(Node.on_late_commit)
    on_table_changed = _same(Node.on_table_changed)
    mapping = _same(Node.mapping)  # deprecated
    change_mapping = _waits(Node.change_mapping)  # deprecated


async def _next(items: AsyncIterator[T], end: T) -> T:
    return await anext(items, end)
