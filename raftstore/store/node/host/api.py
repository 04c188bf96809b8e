"""`SessionHost`, the two calls that give a server a handle for a client, in an async and a blocking form."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftstore import ops
from raftstore.errors import InvalidArgument, RaftstoreError, Rejected, Unavailable
from raftstore.store.core.peer_exchange import HandOverRequest
from raftstore.store.node.blocking import BlockingNode
from raftstore.store.node.callbacks import checked
from raftstore.store.node.claim import AGAIN_S
from raftstore.store.node.host.binders import Binder, Login, NothingToTakeUp, Reconnect, TakeUp
from raftstore.store.node.host.bindings import Bindings
from raftstore.store.node.host.handles import BaseHandle, BlockingSessionHandle, SessionHandle
from raftstore.store.node.host.writes import is_passing
from raftstore.store.node.node import Node
from raftstore.store.ownership import SessionRecord
from raftstore.types import Binding, Reason, Session, SessionState

log = logging.getLogger("raftstore.node")

TOKEN_BYTES_MAX = 1_024  # A longer token is refused. Pass its hash instead.
_COUNTER = ops.Number("counter", 1)
_TTL_MS = ops.Number("ttl_ms", 1, optional=True)
_KEEP_ALIVE = ops.Flag("keep_alive")


class _Host:
    """What both forms do. Any event loop may await its methods."""

    def __init__(
        self,
        node: Node,
        make_handle: Callable[[Bindings, SessionRecord], BaseHandle],
        ttl_ms: int | None,
        keep_alive: bool,
        on_arrival: Callable[[Any], object] | None,
        on_release: Callable[[Any], object] | None,
    ) -> None:
        _TTL_MS.validate(ttl_ms)
        _KEEP_ALIVE.validate(keep_alive)
        self._node = node
        self._runtime = node._runtime
        self._bindings = self._runtime.bindings
        self._ttl_ms = ttl_ms or node.config.sessions.ttl_default_ms
        self._calls = 0  # logins and reconnects under way
        self._bindings.configure(
            node,
            make_handle,
            keep_alive_ms=self._ttl_ms if keep_alive else None,
            take_up=None if on_arrival is None else partial(self._take_up, checked(on_arrival)),
            on_release=None if on_release is None else checked(on_release),
        )

    async def login(
        self,
        session_id: str | None,
        binding: Binding,
        value: bytes | None,
        ttl_ms: int | None,
        policy: str | None,
        timeout_ms: int | None,
    ) -> Any:
        session_id = self._runtime.id_of_new_session(session_id, self._runtime.environment.entropy)
        ttl_ms = self._ttl_ms if ttl_ms is None else ttl_ms
        self._bindings.requests.make(ops.create, (session_id, binding, ttl_ms, policy))
        ops.Transport("binding").validate(binding)
        ops.Value(optional=True).validate(value)
        timeout_ms = self._bindings.writes.checked_timeout(timeout_ms)
        return await self._bind(Login(self._bindings, session_id, binding, ttl_ms, policy, value), timeout_ms)

    async def get(self, session_id: str, timeout_ms: int | None) -> Session:
        clock = self._runtime.clock
        until_ns = clock.now_ns() + self._bindings.writes.checked_timeout(timeout_ms) * 1_000_000
        while True:
            try:
                session = await self._node.get(session_id, timeout_ms=max(1, (until_ns - clock.now_ns()) // 1_000_000))
                break
            except Unavailable as refusal:
                if clock.now_ns() >= until_ns or not await self._node._bridge.run(self._is_passing(refusal)):
                    raise
            await asyncio.sleep(AGAIN_S)
        if session.state is SessionState.TERMINATED:
            raise Rejected(Reason.SESSION_TERMINATED, session)
        return session

    async def _is_passing(self, refusal: Unavailable) -> bool:
        return is_passing(self._runtime, refusal)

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
        if not isinstance(session, Session):
            raise InvalidArgument("session", "must be the Session whose value you have verified; `get` returns it")
        digest = _checked_proof(counter, token)
        timeout_ms = self._bindings.writes.checked_timeout(timeout_ms)
        ttl_ms = self._bindings.keep_alive.ttl_ms() if ttl_ms is None else ttl_ms
        self._bindings.requests.make(ops.reconnect, (session.session_id, 0, binding, counter, digest, ttl_ms, value))
        request = HandOverRequest(session.session_id, counter, token=digest)
        binder = Reconnect(self._bindings, request, session.created_at_ms, binding, ttl_ms, value)
        return await self._bind(binder, timeout_ms)

    async def _bind(self, binder: Binder, timeout_ms: int) -> BaseHandle:
        try:
            return await self._node._bridge.run(self._run(binder, timeout_ms))
        except asyncio.CancelledError:
            self._runtime.post(binder.abandon)
            raise

    async def _run(self, binder: Binder, timeout_ms: int) -> BaseHandle:
        runtime = self._runtime
        if self._calls >= runtime.config.limits.pending_ops_max:
            runtime.count_refusal(Reason.OVERLOADED)
            detail = f"{self._calls} logins and reconnects are under way; try again, or raise limits.pending_ops_max"
            raise Unavailable(Reason.OVERLOADED, detail)
        self._calls += 1
        try:
            return await binder.run(timeout_ms)
        finally:
            self._calls -= 1

    async def _take_up(self, on_arrival: Callable[[Any], object], session_id: str) -> None:
        try:
            handle = await TakeUp(self._bindings, session_id).run(self._bindings.writes.default_timeout_ms())
        except NothingToTakeUp:
            return
        except RaftstoreError as problem:  # It is offered again when the lease is back, or its freeze has timed out.
            log.info("%s has not taken up session %s: %s", self._node.node_id, session_id, problem)
            return
        self._runtime.dispatcher.notify(self._announce, handle, on_arrival)

    async def _announce(self, handle: BaseHandle, on_arrival: Callable[[Any], object]) -> None:
        """Call `on_arrival`. If it fails, nobody holds the handle, and the host would keep its session alive."""
        try:
            result = on_arrival(handle)
            if inspect.isawaitable(result):
                await result
        except Exception:
            if handle:
                self._runtime.post(partial(self._bindings.writes.drop, handle))
            raise


def _checked_proof(counter: int | None, token: bytes | None) -> bytes | None:
    """Return the digest of the token, or None for a counter. Raises InvalidArgument unless exactly one is valid."""
    if (counter is None) == (token is None):
        raise InvalidArgument("counter", "give either a counter or a token, to prove that the request is no replay")
    if token is None:
        if type(counter) is int and counter > ops.NUMBER_MAX:
            raise InvalidArgument("counter", f"{_COUNTER.problem}; pass a random nonce as `token`, in bytes")
        _COUNTER.validate(counter)
        return None
    if not isinstance(token, bytes) or not 0 < len(token) <= TOKEN_BYTES_MAX:
        raise InvalidArgument("token", f"must be 1 to {TOKEN_BYTES_MAX} bytes; convert a number with its to_bytes()")
    return hashlib.blake2b(token, digest_size=ops.TOKEN_DIGEST_BYTES).digest()


class SessionHost:
    """Gives a server a handle for each client that logs in or comes back. For example::

        host = SessionHost(node, keep_alive=True)
        async with await host.login("alice", binding=binding, value=sealed_key) as handle:
            while (packet := await receive()) and handle:
                forward(packet)

    A node has one host, which you may create before or after its start. The cluster needs protocol level 4.

    `ttl_ms` is the time to live of its sessions, by default `sessions.ttl_default_ms`. With `keep_alive` the host
    renews it for as long as a handle is live, so close the handles of clients that have gone silent.

    `on_arrival(handle)` is for a server that can reach its clients. It gets a new handle, with the client's last
    binding, for each session that is moved here, is taken over, or is still here after an outage or a failed move.
    If it raises, the handle is closed. Leave it out if only the client can open a connection. Such sessions then wait
    for `reconnect`.

    `on_release(handle)` is called for each handle that has ended. Stop the traffic there that does not ask the handle.
    The node waits for it before the session moves, ends, or is bound again here, and saves any bytes that it returns as
    the session's last value. If it raises or takes longer than three seconds, the session stays, and the next attempt
    calls it again. It also stays until the last value is saved. No one waits when the node has lost its lease.

    Both callbacks may be plain functions or `async def`, and run where the node's callbacks run.

    Calls wait out an election or the lease of a dead owner for up to `timeout_ms`, by default a lease plus twice
    `timing.op_timeout_ms`. A node that is cut off from the majority refuses at once. They raise `Rejected` or
    `Unavailable` if nothing has happened, and `OutcomeUnknown` otherwise. Without a handle, serve nobody.
    """

    def __init__(
        self,
        node: Node,
        *,
        ttl_ms: int | None = None,
        keep_alive: bool = False,
        on_arrival: Callable[[SessionHandle], object] | None = None,
        on_release: Callable[[SessionHandle], Awaitable[bytes | None] | bytes | None] | None = None,
    ) -> None:
        if not isinstance(node, Node):
            raise InvalidArgument("node", "must be a Node; a BlockingNode needs a BlockingSessionHost")
        self._host = _Host(node, SessionHandle, ttl_ms, keep_alive, on_arrival, on_release)

    async def login(
        self,
        session_id: str | None = None,
        *,
        binding: Binding,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        policy: str | None = None,
        timeout_ms: int | None = None,
    ) -> SessionHandle:
        """Begin a new life of the session for a client that has just proven who it is, and return its handle.

        The life has this `value`, a new epoch and time to live, and no spent counter or token. A previous life ends
        first, wherever it is. So **make sure that the login is fresh,** for example with a challenge, and put a new key
        into each value.

        The id must name whatever two clients may not share, such as an account or an inner address. Without one the
        node makes an id, as the sticky strategy requires. `policy` means the same as for `Node.create`.
        """
        handle: SessionHandle = await self._host.login(session_id, binding, value, ttl_ms, policy, timeout_ms)
        return handle

    async def get(self, session_id: str, *, timeout_ms: int | None = None) -> Session:
        """Return the session, so that you can verify a returning client against its `value`.

        Raises Rejected with SESSION_NOT_FOUND or SESSION_TERMINATED unless it lives.
        """
        return await self._host.get(session_id, timeout_ms)

    async def reconnect(
        self,
        session: Session,
        *,
        binding: Binding,
        counter: int | None = None,
        token: bytes | None = None,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        timeout_ms: int | None = None,
    ) -> SessionHandle:
        """Continue the life that you have verified with `get`, and return a handle that replaces the previous one.

        If that life has ended, the answer is SESSION_TERMINATED. This never creates or revives a session.

        Give one proof of freshness that the client has authenticated: a `counter` that grows with each request, from 1
        to below 2**53, or a `token` that counts only once, such as a random nonce or a ticket. A spent proof gets
        REPLAY_DETECTED and disturbs nobody, so a client that repeats a request needs a new one. The loser of a race
        gets OWNERSHIP_CONFLICT. After 128 tokens the answer is TOKENS_EXHAUSTED, and the client must log in again.

        The transition that binds the session also sets `value` and `ttl_ms`, if you give them. That `value` replaces a
        last value from the previous handle's `on_release`.
        """
        handle: SessionHandle = await self._host.reconnect(session, binding, counter, token, value, ttl_ms, timeout_ms)
        return handle


class BlockingSessionHost:
    """`SessionHost` for a `BlockingNode`. Any thread may call it, and each call blocks until it is done."""

    def __init__(
        self,
        node: BlockingNode,
        *,
        ttl_ms: int | None = None,
        keep_alive: bool = False,
        on_arrival: Callable[[BlockingSessionHandle], object] | None = None,
        on_release: Callable[[BlockingSessionHandle], bytes | None] | None = None,
    ) -> None:
        if not isinstance(node, BlockingNode):
            raise InvalidArgument("node", "must be a BlockingNode; a Node needs a SessionHost")
        self._run = node._run
        make_handle = partial(BlockingSessionHandle, node._run)
        self._host = _Host(node._node, make_handle, ttl_ms, keep_alive, on_arrival, on_release)

    def login(
        self,
        session_id: str | None = None,
        *,
        binding: Binding,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        policy: str | None = None,
        timeout_ms: int | None = None,
    ) -> BlockingSessionHandle:
        """Begin a new life of the session. See `SessionHost.login`."""
        handle: BlockingSessionHandle = self._run(
            self._host.login(session_id, binding, value, ttl_ms, policy, timeout_ms)
        )
        return handle

    def get(self, session_id: str, *, timeout_ms: int | None = None) -> Session:
        """Return the living session. See `SessionHost.get`."""
        return self._run(self._host.get(session_id, timeout_ms))

    def reconnect(
        self,
        session: Session,
        *,
        binding: Binding,
        counter: int | None = None,
        token: bytes | None = None,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        timeout_ms: int | None = None,
    ) -> BlockingSessionHandle:
        """Continue the life that you have verified. See `SessionHost.reconnect`."""
        handle: BlockingSessionHandle = self._run(
            self._host.reconnect(session, binding, counter, token, value, ttl_ms, timeout_ms)
        )
        return handle
