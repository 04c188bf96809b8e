"""`SessionHost`, the two calls that give a server a handle for a client, in an async and a blocking form."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftstore.errors import InvalidArgument
from raftstore.store.node.blocking import BlockingNode
from raftstore.store.node.callbacks import checked
from raftstore.store.node.host.arguments import checked_life
from raftstore.store.node.host.handles import BaseHandle, BlockingSessionHandle, MakeHandle, SessionHandle
from raftstore.store.node.host.holder import HandleHolder
from raftstore.store.node.node import Node
from raftstore.types import Binding, Session


class _Host(HandleHolder):
    """The holder in the node's own process, which both forms use."""

    def __init__(
        self,
        node: Node,
        make_handle: MakeHandle,
        ttl_ms: int | None,
        keep_alive: bool,
        on_arrival: Callable[[Any], object] | None,
        on_release: Callable[[Any], object] | None,
    ) -> None:
        super().__init__(node, ttl_ms, keep_alive)
        self._make_handle = make_handle
        self._on_arrival = None if on_arrival is None else checked(on_arrival)
        release = None if on_release is None else partial(self._runtime.dispatcher.run_release, [checked(on_release)])
        self.bindings.serve_host(node, release)
        if on_arrival is not None:
            self.bindings.arrivals.add_taker(self)

    def make_handle(self, session: Session) -> BaseHandle:
        return self._make_handle(session, self._runtime.owned.owns, self.bindings.writes)

    def announce(self, handle: BaseHandle) -> None:
        self._runtime.dispatcher.notify(self._call_on_arrival, handle)

    async def _call_on_arrival(self, handle: BaseHandle) -> None:
        """If the callback fails, nobody holds the handle, and the host would keep its session alive."""
        assert self._on_arrival is not None
        try:
            result = self._on_arrival(handle)
            if inspect.isawaitable(result):
                await result
        except Exception:
            if handle:
                self._runtime.post(partial(self.bindings.writes.drop, handle))
            raise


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
        handle: SessionHandle = await self._host.reconnect(
            checked_life(session), binding, counter, token, value, ttl_ms, timeout_ms
        )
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
            self._host.reconnect(checked_life(session), binding, counter, token, value, ttl_ms, timeout_ms)
        )
        return handle
