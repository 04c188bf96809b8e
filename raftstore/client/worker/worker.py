"""Keeps a worker connected to its node, and implements the methods of its host and its handles.

It runs on one event loop, and takes its clock and its connect function as arguments, so that the simulator can run it.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import os
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, TypeVar
from weakref import WeakSet

from raftstore import ops
from raftstore.client.reading import raise_outcome, session_from
from raftstore.client.worker.held import Held, HeldHandles
from raftstore.client.worker.link import WORKER_SILENCE_MAX_S, NodeLink
from raftstore.errors import InvalidArgument, OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.store.node import dispatch
from raftstore.store.node.bridge import settle
from raftstore.store.node.callbacks import checked
from raftstore.store.node.host.arguments import BINDING, KEEP_ALIVE, MAYBE_VALUE, TTL_MS, checked_life, checked_proof
from raftstore.store.node.host.handles import BaseHandle, MakeHandle
from raftstore.store.node.workers.wire import WORKER_CALLS_MAX, Message, encoded
from raftstore.system.clock import Clock
from raftstore.types import POLICIES, Binding, OpId, Reason, Session

T = TypeVar("T")

log = logging.getLogger("raftstore.worker")

WORKER_CONNECT_AGAIN_S = 0.1  # the delay between connection attempts

_MAYBE_SESSION_ID = ops.Word("session_id", optional=True)
_POLICY = ops.Choice("policy", POLICIES, optional=True)
_TIMEOUT_MS = ops.Number("timeout_ms", 1, optional=True)
_VALUE = ops.Value()
_ENDS_OF_LIFE = ("LOGOUT", "NEW_LOGIN", "TTL_EXPIRED")
_POLL_S = 0.01

Connect = Callable[[asyncio.Protocol], Awaitable[None]]  # gives the protocol a transport to the node, or raises OSError

_WORKERS: WeakSet[WorkerClient] = WeakSet()  # all workers in this process, so that a forked child can disable them


class Options(NamedTuple):
    """The arguments that a worker shares with `SessionHost`."""

    ttl_ms: int | None = None
    keep_alive: bool = False
    on_arrival: Callable[[Any], object] | None = None
    on_release: Callable[[Any], object] | None = None


class WorkerClient:
    """The implementation behind both variants of `WorkerHost`. `endpoint` names the node in errors."""

    def __init__(
        self, endpoint: str, connect: Connect, clock: Clock, make_handle: MakeHandle, options: Options
    ) -> None:
        TTL_MS.validate(options.ttl_ms)
        KEEP_ALIVE.validate(options.keep_alive)
        for callback in (options.on_arrival, options.on_release):
            if callback is not None:
                checked(callback)
        self.dispatcher = dispatch.Dispatcher()
        self.is_forked = False
        self._endpoint = endpoint
        self._connect = connect
        self._clock = clock
        self._options = options
        self._held = HeldHandles(make_handle, self, self.dispatcher, options.on_arrival, options.on_release)
        self._link: NodeLink | None = None  # the newest connection
        self._is_greeted = False  # whether the node has accepted it
        self._attempted = asyncio.Event()  # set and replaced after each attempt to connect
        self._problem: RaftstoreError | None = None  # why the last attempt failed
        self._running: asyncio.Task[None] | None = None
        _WORKERS.add(self)

    # --- the connection --------------------------------------------------------------------------------------------
    def begin(self) -> None:
        """Connect in the background, on the running loop. A second call does nothing."""
        if self._running is None:
            self.dispatcher.loop = asyncio.get_running_loop()
            self._running = self.dispatcher.loop.create_task(self._keep_connected())

    async def start(self, wait_ms: int) -> None:
        """Wait until the worker has a deadline. Raises after `wait_ms`, or immediately if the node refuses it."""
        until_ns = self._clock.now_ns() + wait_ms * 1_000_000
        while True:
            try:
                if (await self._connected()).holds():
                    return
                raise Unavailable(Reason.LEASE_LOST, f"the node at {self._endpoint} holds no lease")
            except Unavailable:
                if self._clock.now_ns() >= until_ns or self.why_unusable():
                    raise
            await asyncio.sleep(_POLL_S)

    async def stop(self) -> None:
        """Release all handles, so that their sessions need not wait for the deadline, and disconnect."""
        if self.is_forked:
            return
        link = self._link
        if link is not None and self._is_greeted:
            link.request({"op": "leave"}, lambda _: None)
        self._held.stop()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(dispatch.RELEASE_MAX_S + WORKER_SILENCE_MAX_S):
                    await self._finish(link)
        finally:
            self._held.cancel()
            self._end_attempt()
            if self._running is not None:
                self._running.cancel()
                await asyncio.wait((self._running,))

    async def _finish(self, link: NodeLink | None) -> None:
        while self._held.is_releasing:  # noqa: ASYNC110 - The caller bounds it.
            await asyncio.sleep(_POLL_S)
        if link is not None and link is self._link and self._is_greeted and link.is_connected:
            await _ask(link, {"op": "leave"})  # Once this is answered, the node has read all confirmations.

    async def _keep_connected(self) -> None:
        while self.why_unusable() is None:
            link = self._link = NodeLink(self._clock, self._held)
            try:
                if await self._attempt(link):
                    await link.closed.wait()
                    log.info("this worker has lost its connection to %s", self._endpoint)
            finally:
                self._is_greeted = False
                if link.is_connected:
                    link.transport.abort()
            await asyncio.sleep(WORKER_CONNECT_AGAIN_S)

    async def _attempt(self, link: NodeLink) -> bool:
        problem: RaftstoreError | None = None
        try:
            async with asyncio.timeout(WORKER_SILENCE_MAX_S):
                await self._connect(link)
                await self._greet(link)
        except OSError as error:
            cause = error.strerror or str(error) or "no answer"
            problem = Unavailable(Reason.NODE_STOPPING, f"cannot reach the node at {self._endpoint}: {cause}")
        except RaftstoreError as refusal:
            problem = refusal
        if problem is not None and str(problem) != str(self._problem):
            log.warning("this worker is not connected, and keeps trying: %s", problem)
        self._problem = problem
        self._is_greeted = problem is None
        self._end_attempt()
        return problem is None

    async def _greet(self, link: NodeLink) -> None:
        ttl_ms, keep_alive, on_arrival, _ = self._options
        hello = {"op": "hello", "ttl_ms": ttl_ms, "keep_alive": keep_alive, "arrivals": on_arrival is not None}
        answer = await _ask(link, hello) if link.is_connected else None
        if answer is not None:
            self._check(answer)
        if answer is None or not link.is_connected:
            raise ConnectionResetError("the connection was closed")
        link.op_id = OpId(answer["node"], int(answer["incarnation"], 16), 0)
        link.ask_for_deadline()

    def _end_attempt(self) -> None:
        attempted, self._attempted = self._attempted, asyncio.Event()
        attempted.set()

    def why_unusable(self) -> Unavailable | None:
        """Return the error that every further call raises, if any. Thread-safe."""
        if self.is_forked:
            return _forked()
        return Unavailable(Reason.NODE_STOPPING, "this host was stopped") if self._held.is_stopping else None

    async def _connected(self) -> NodeLink:
        """Return the connection. Without one, wait for the next attempt, and raise its error."""
        if refusal := self.why_unusable():
            raise refusal
        self.begin()
        if self._usable_link() is None:
            await self._attempted.wait()
        link = self._usable_link()
        if link is None:
            closed = Unavailable(Reason.NODE_STOPPING, f"the node at {self._endpoint} has closed the connection")
            raise self.why_unusable() or copy.copy(self._problem) or closed
        return link

    def _usable_link(self) -> NodeLink | None:
        return self._link if self._is_greeted and self._link is not None and self._link.is_connected else None

    def forget_after_fork(self) -> None:
        """Disable this object, because it is a forked child's copy."""
        self.is_forked = self._running is not None  # If it was never started, the child may start it.
        if self._link is not None:
            self._link.forget_after_fork()

    # --- host methods ----------------------------------------------------------------------------------------------
    async def login(
        self,
        session_id: str | None,
        binding: Binding,
        value: bytes | None,
        ttl_ms: int | None,
        policy: str | None,
        timeout_ms: int | None,
    ) -> Any:
        """Start a new life of the session, and return its handle."""
        _MAYBE_SESSION_ID.validate(session_id)
        _POLICY.validate(policy)
        fields = _shared_fields(binding, value, ttl_ms, timeout_ms)
        return await self._bind({"op": "login", "session_id": session_id, "policy": policy, **fields})

    async def get(self, session_id: str, timeout_ms: int | None) -> Session:
        """Return the live session."""
        ops.SESSION_ID.validate(session_id)
        _TIMEOUT_MS.validate(timeout_ms)
        link = await self._connected()
        _check_room(link)
        answer = await _ask(link, {"op": "get", "session_id": session_id, "timeout_ms": timeout_ms})
        if answer is None:
            raise Unavailable(Reason.NODE_STOPPING, f"the connection to the node at {self._endpoint} has ended")
        self._check(answer)
        return session_from(answer["session"])

    async def reconnect(
        self,
        session: Session,
        binding: Binding,
        counter: int | None,
        token: bytes | None,
        value: bytes | None,
        ttl_ms: int | None,
        timeout_ms: int | None,
    ) -> Any:
        """Continue the life that the caller has verified, and return the new handle."""
        session_id, created_at_ms = checked_life(session)
        checked_proof(counter, token)
        life = {"session_id": session_id, "created_at_ms": created_at_ms}
        proof = {"counter": counter, "token": encoded(token)}
        return await self._bind(
            {"op": "reconnect", **life, **proof, **_shared_fields(binding, value, ttl_ms, timeout_ms)}
        )

    async def _bind(self, request: Message) -> BaseHandle:
        link = await self._connected()
        _check_room(link)
        session_id = request["session_id"]
        outcome: asyncio.Future[BaseHandle | Message | None] = asyncio.get_running_loop().create_future()
        link.request(request, partial(self._bound, link, outcome))
        try:
            result = await self._awaited_for(session_id, outcome)
        except asyncio.CancelledError:
            if outcome.done() and not outcome.cancelled() and isinstance(unwanted := outcome.result(), BaseHandle):
                self._held.drop(unwanted)
            raise
        if isinstance(result, BaseHandle):
            return result
        if result is not None:
            self._check(result)
        raise OutcomeUnknown(link.op_id, Reason.LEASE_LOST if link.is_connected else Reason.NODE_STOPPING, session_id)

    def _bound(self, link: NodeLink, outcome: asyncio.Future[Any], answer: Message | None) -> None:
        """Create the handle before the next line is read, because that may be the event that ends it."""

        def deliver(handle: BaseHandle | None) -> None:
            if handle is not None and outcome.cancelled():
                self._held.drop(handle)
            settle(outcome, handle)

        if answer is None or "error" in answer:
            settle(outcome, answer)
        else:
            self._held.open(link, answer, deliver)

    async def _awaited_for(self, session_id: str | None, outcome: Awaitable[Any]) -> Any:
        """Await a call that may need `on_release` for this session. The caller may be a blocked callback."""
        if self.dispatcher.threads is None:
            return await outcome
        self._held.contexts[session_id] = copy_context()
        try:
            return await outcome
        finally:
            self._held.contexts.pop(session_id, None)

    def _check(self, answer: Message) -> None:
        if "error" in answer:
            raise_outcome(self._endpoint, 101, answer["error"])

    # --- handle methods --------------------------------------------------------------------------------------------
    async def save(self, handle: BaseHandle, value: bytes, timeout_ms: int | None) -> None:
        """Replace the value of the handle's session."""
        _VALUE.validate(value)
        _TIMEOUT_MS.validate(timeout_ms)
        await self.on_own_loop(self._save(handle, value, timeout_ms))

    async def logout(self, handle: BaseHandle, timeout_ms: int | None) -> None:
        """End the handle's session."""
        _TIMEOUT_MS.validate(timeout_ms)
        await self.on_own_loop(self._leave(handle, "LOGOUT", {"op": "logout", "timeout_ms": timeout_ms}))

    async def close(self, handle: BaseHandle) -> None:
        """Detach the handle's session."""
        if handle.reason is None:
            with suppress(RaftstoreError):
                await self.on_own_loop(self._leave(handle, "DETACHED", {"op": "close"}))

    async def on_own_loop(self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine on the worker's event loop. Any loop may await this."""
        if self.is_forked:
            work.close()
            raise _forked()
        loop = self.dispatcher.loop
        if loop is None or loop is asyncio.get_running_loop():
            return await work
        try:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))
        except RuntimeError:
            work.close()
            raise Unavailable(Reason.NODE_STOPPING, "this host's event loop has stopped") from None

    async def _save(self, handle: BaseHandle, value: bytes, timeout_ms: int | None) -> None:
        held = self._held.find(handle)
        if held is None or not held.link.is_connected or not (held.is_releasing or handle):
            raise _has_ended(handle)
        _check_room(held.link)
        answer = await self._write(held, {"op": "save", "value": encoded(value), "timeout_ms": timeout_ms})
        handle.session = session_from(answer["session"])

    async def _leave(self, handle: BaseHandle, reason: str, request: Message) -> None:
        held = self._held.find(handle)
        if held is None or not held.link.is_connected or not handle:
            raise _has_ended(handle)
        handle._end(reason)
        try:
            await self._awaited_for(handle.session_id, self._write(held, request))
        except InvalidArgument:  # The node has not ended its copy, and would keep the session alive.
            if held.link.is_connected:
                await _ask(held.link, {"op": "close", "handle": held.number})
            raise

    async def _write(self, held: Held, request: Message) -> Message:
        answer = await _ask(held.link, {**request, "handle": held.number})
        if answer is None:
            raise OutcomeUnknown(held.link.op_id, Reason.NODE_STOPPING, held.handle.session_id)
        self._check(answer)
        return answer


def _ask(link: NodeLink, request: Message) -> asyncio.Future[Message | None]:
    """Send a request over an open connection. The result is None if it closes before the response."""
    answer: asyncio.Future[Message | None] = asyncio.get_running_loop().create_future()
    link.request(request, partial(settle, answer))
    return answer


def _check_room(link: NodeLink) -> None:
    if link.in_flight >= WORKER_CALLS_MAX:
        raise Unavailable(Reason.OVERLOADED, f"this worker has {WORKER_CALLS_MAX} calls in progress; try again")


def _shared_fields(binding: Binding, value: bytes | None, ttl_ms: int | None, timeout_ms: int | None) -> Message:
    """Return the validated fields that a login and a reconnect share."""
    BINDING.validate(binding)
    MAYBE_VALUE.validate(value)
    TTL_MS.validate(ttl_ms)
    _TIMEOUT_MS.validate(timeout_ms)
    transport_id, proto, remote = binding
    shown = {"transport_id": transport_id, "proto": proto, "remote": remote}
    return {"binding": shown, "value": encoded(value), "ttl_ms": ttl_ms, "timeout_ms": timeout_ms}


def _forked() -> Unavailable:
    detail = "this host belongs to the parent process; create a new one in each process, after the fork"
    return Unavailable(Reason.NODE_STOPPING, detail)


def _has_ended(handle: BaseHandle) -> Rejected:
    reason = Reason.SESSION_TERMINATED if handle.reason in _ENDS_OF_LIFE else Reason.OWNERSHIP_CONFLICT
    detail = f"the handle has ended ({handle.reason or 'the deadline has passed'})"
    return Rejected(reason, detail=detail, session_id=handle.session_id)


def _forget_after_fork() -> None:
    for worker in _WORKERS:
        worker.forget_after_fork()


os.register_at_fork(after_in_child=_forget_after_fork)
