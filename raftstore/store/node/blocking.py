"""`BlockingNode` offers the methods of `Node` to programs with threads. Each call blocks until it is done.

It runs a `Node` and an event loop for it in a thread, and adds no behaviour of its own.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Concatenate, ParamSpec, Self, TypeVar

from raftstore.config import ClusterConfig
from raftstore.errors import Unavailable
from raftstore.store.audit.lines import Line
from raftstore.store.node.node import START_TIMEOUT_MS, Node
from raftstore.types import Reason

P = ParamSpec("P")
T = TypeVar("T")

LAST_ANSWERS_S = 5.0  # how long a stopping node waits until the threads that still ask it have their answers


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

    Callbacks run one after the other on a thread of their own. A callback must not call a method that blocks. Let it
    pass the work to another thread. An `async def` runs as a task on the event loop of that same thread.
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
        self._thread = threading.Thread(target=self._serve, name=f"raftstore-{node_id}-calls", daemon=True)

    def _serve(self) -> None:
        self._loop.run_forever()

    def _run(self, work: Coroutine[object, None, T]) -> T:
        if not self._thread.is_alive():  # Nobody would do the work. In a forked child this is always so.
            work.close()
            raise self._node.not_running()
        if threading.current_thread() is self._thread:  # The thread would wait for itself, for ever.
            work.close()
            raise RuntimeError("a callback must not call a method that waits for the node; let another thread call it")
        call = asyncio.run_coroutine_threadsafe(work, self._loop)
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
        if self._thread.ident is not None:  # A second loop would take the place of the one on which the node runs.
            raise Unavailable(Reason.NODE_STOPPING, f"{self._node.node_id} was started before, so make a new node")
        self._loop = asyncio.new_event_loop()  # Not in the constructor, because a fork may come between the two.
        self._thread.start()
        try:
            self._run(self._node.start(wait_ms=wait_ms))
        except BaseException:
            self._end()
            raise

    def stop(self, *, drain: bool = False) -> None:
        """Shut the node down gracefully. See `Node.stop`."""
        if self._thread.is_alive():
            self._run(self._node.stop(drain=drain))
            self._end()

    def _end(self) -> None:
        self._run(self._last_answers())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _last_answers(self) -> None:
        """Let other threads that wait for the node hear that it has ended, before this loop ends too."""
        waiting = asyncio.all_tasks() - {asyncio.current_task()}
        if waiting:
            await asyncio.wait(waiting, timeout=LAST_ANSWERS_S)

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
