"""`SessionHost` and `BlockingSessionHost`, which give a server a handle for each of its clients."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from raftstore.errors import InvalidArgument
from raftstore.store.node.blocking import BlockingNode
from raftstore.store.node.host.arguments import checked_life
from raftstore.store.node.host.callbacks import HostCallbacks, Options
from raftstore.store.node.host.handles import BaseHandle, BlockingSessionHandle, MakeHandle, SessionHandle
from raftstore.store.node.host.holder import HandleHolder
from raftstore.store.node.node import Node
from raftstore.types import Binding, Session


class _Host(HandleHolder):
    """The handle holder in the node's own process, shared by the async and the blocking host."""

    def __init__(self, node: Node, make_handle: MakeHandle, options: Options) -> None:
        options.validate()
        super().__init__(node, node._runtime.bindings, options.ttl_ms, options.keep_alive)
        self._make_handle = make_handle
        self._callbacks = HostCallbacks(self._runtime.dispatcher, options, self._drop)
        self.bindings.serve_host(node, None if options.on_release is None else self._callbacks.release)
        if options.on_arrival is not None:
            self.bindings.arrivals.add_taker(self)

    def make_handle(self, session: Session) -> BaseHandle:
        return self._make_handle(session, self._runtime.owned.owns, self.bindings.writes)

    def announce(self, handle: BaseHandle) -> None:
        self._callbacks.announce(handle)

    def _drop(self, handle: BaseHandle) -> None:
        self._runtime.post(partial(self.bindings.writes.drop, handle))


class SessionHost:
    """Gives your server a handle for each client that logs in or reconnects. For example::

        host = SessionHost(node, keep_alive=True)
        async with await host.login("alice", binding=binding, value=sealed_key) as handle:
            while (packet := await receive()) and handle:
                forward(packet)

    Call `login` when a client has authenticated, and `get` followed by `reconnect` when it returns, to this node or any
    other. You get a `SessionHandle`, which is true for as long as you may serve that client. **Never serve a client
    without a live handle.**

    A node has one host, which you can create before or after starting the node. The cluster must be at protocol level
    4.

    `ttl_ms` is the time to live (TTL) of the host's sessions, and defaults to `sessions.ttl_default_ms`. With
    `keep_alive`, the host renews the TTL for as long as a handle is live, so remember to close the handles of clients
    that have gone silent. A renewal uses the `ttl_ms` of the call that made the handle, or else the host's, and never
    moves the expiry earlier.

    Pass `on_arrival(handle)` if your server can initiate contact with its clients. It receives a new handle, with the
    client's last binding, for each session that is moved here, is taken over, or is still here after an outage or a
    failed move. If it raises, the handle is closed. Omit it if only the client can open a connection; such sessions
    then wait for `reconnect`.

    `on_release(handle)` is called for each handle that has ended. Use it to stop any traffic that does not check the
    handle. The node waits for the callback before the session moves, ends, or is bound again here. If the callback
    raises or takes longer than three seconds, the session stays here, and the next attempt calls it again. If this node
    loses its lease, however, other nodes take over without waiting for the callback.

    If all your traffic checks its handle, pass `release_veto=False`. A failure or a timeout of `on_release` is then
    logged, and counts as a release. A callback that has timed out may still be running when the session moves on.

    If `on_release` returns up to 512 bytes, the node saves them as the session's last value before it hands the session
    over, and the session stays here until they are saved. A `str`, a `bytearray` or a longer value is logged as an
    error, and the session continues with its previous value. Other results are ignored. A last value is lost if the
    node crashes, or if a majority of the nodes stop together, so use `SessionHandle.save` for anything that must
    survive.

    Both callbacks can be plain functions or `async def`. They run on the event loop that started the node, so a plain
    function must return quickly. With a `BlockingNode` they run on a dedicated thread, and may block.

    Calls wait out an election or a dead owner's lease for up to `timeout_ms`, which defaults to one lease plus twice
    `timing.op_timeout_ms`. A node that is cut off from the majority refuses immediately. A call that fails raises
    `Rejected` or `Unavailable` if it had no effect, and `OutcomeUnknown` otherwise.
    """

    def __init__(
        self,
        node: Node,
        *,
        ttl_ms: int | None = None,
        keep_alive: bool = False,
        on_arrival: Callable[[SessionHandle], object] | None = None,
        on_release: Callable[[SessionHandle], Awaitable[bytes | None] | bytes | None] | None = None,
        release_veto: bool = True,
    ) -> None:
        if not isinstance(node, Node):
            raise InvalidArgument("node", "must be a Node; a BlockingNode needs a BlockingSessionHost")
        self._host = _Host(node, SessionHandle, Options(ttl_ms, keep_alive, on_arrival, on_release, release_veto))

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
        """Start a new life of the session for a client that has just authenticated, and return its handle.

        A life lasts from a login until the session ends or the next login replaces it. The new life has this `value`, a
        new epoch and TTL, and no spent counter or token. Any previous life ends first, on whichever node it is. A
        replayed login would therefore disconnect the real client, so **make sure that the login is fresh,** for example
        with a challenge, and put a new key into each value.

        An id is 1 to 64 printable ASCII characters without spaces. Choose one that names whatever two clients must not
        share, such as an account or a tunnel address. If you omit it, the node generates one, as the sticky strategy
        requires. `policy` is the same as for `Node.create`.
        """
        handle: SessionHandle = await self._host.login(session_id, binding, value, ttl_ms, policy, timeout_ms)
        return handle

    async def get(self, session_id: str, *, timeout_ms: int | None = None) -> Session:
        """Return the session, so that you can verify a returning client against its `value`.

        Do not restore the client's state from it, because the current owner may still save a newer value. Use the
        `value` of the handle that `reconnect` returns.

        Raises Rejected with SESSION_NOT_FOUND if there is no such session, or with SESSION_TERMINATED if it has ended.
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
        """Continue the life that you verified with `get`, and return a handle that replaces the previous one.

        If that life has ended, this raises Rejected with SESSION_TERMINATED. It never creates or revives a session.

        Pass exactly one proof of freshness that the client has authenticated: either a `counter` that increases with
        each request, or a single-use `token`, such as a random nonce or a ticket. A counter is a positive integer of at
        most 53 bits, which is enough for a timestamp in microseconds.

        A spent proof is rejected with REPLAY_DETECTED and does not disturb the current connection, so a client that
        retries a request needs a new proof. The loser of a race gets OWNERSHIP_CONFLICT. After 128 tokens you get
        TOKENS_EXHAUSTED, and the client must log in again.

        If you pass `value` or `ttl_ms`, they are set atomically with the new binding. That `value` replaces any last
        value from the previous handle's `on_release`.
        """
        handle: SessionHandle = await self._host.reconnect(
            checked_life(session), binding, counter, token, value, ttl_ms, timeout_ms
        )
        return handle


class BlockingSessionHost:
    """A `SessionHost` for a `BlockingNode`. You can call it from any thread, and each call blocks until it is done."""

    def __init__(
        self,
        node: BlockingNode,
        *,
        ttl_ms: int | None = None,
        keep_alive: bool = False,
        on_arrival: Callable[[BlockingSessionHandle], object] | None = None,
        on_release: Callable[[BlockingSessionHandle], bytes | None] | None = None,
        release_veto: bool = True,
    ) -> None:
        if not isinstance(node, BlockingNode):
            raise InvalidArgument("node", "must be a BlockingNode; a Node needs a SessionHost")
        self._run = node._run
        make_handle = partial(BlockingSessionHandle, node._run)
        self._host = _Host(node._node, make_handle, Options(ttl_ms, keep_alive, on_arrival, on_release, release_veto))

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
        """Start a new life of the session. See `SessionHost.login`."""
        handle: BlockingSessionHandle = self._run(
            self._host.login(session_id, binding, value, ttl_ms, policy, timeout_ms)
        )
        return handle

    def get(self, session_id: str, *, timeout_ms: int | None = None) -> Session:
        """Return the session if it has not ended. See `SessionHost.get`."""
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
