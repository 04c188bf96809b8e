"""The methods that all four host classes share. Workers use this module too, so it must not import the node."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping
from typing import Any, NamedTuple, Protocol, overload

from raftstore.host.arguments import Verified, checked_session
from raftstore.host.handle import BlockingSessionHandle, SessionHandle
from raftstore.protocol.ending import life_of
from raftstore.protocol.plain import all_plain, plain
from raftstore.system.unique import Unique
from raftstore.types import Binding, ListedSession, Session


class Page(NamedTuple):
    """One part of a listing."""

    sessions: list[ListedSession]
    next: str | None  # the id after which the listing continues, or None at its end


class Calls(Protocol):
    """Carries out a host's calls, either on the node in this process or over a worker's connection."""

    handles: Mapping[str, Any]

    @property
    def is_ready(self) -> bool:
        """Whether the host can take new clients now."""

    async def login(
        self,
        session_id: str | None,
        binding: Binding,
        value: bytes | None,
        ttl_ms: int | None,
        policy: str | None,
        timeout_ms: int | None,
        replace: bool,
    ) -> Any:
        """Start a new life of the session, and return its handle."""

    async def get(self, session_id: str, timeout_ms: int | None) -> Session:
        """Return the session if it has not ended."""

    async def list_page(self, prefix: str | None, after: str | None, timeout_ms: int | None) -> Page:
        """Return the next sessions that have not ended, from a linearizable read."""

    async def reconnect(
        self,
        verified: Verified,
        binding: Binding,
        counter: int | None,
        token: bytes | None,
        value: bytes | None,
        ttl_ms: int | None,
        timeout_ms: int | None,
    ) -> Any:
        """Continue the life that the caller has verified, and return the new handle."""

    async def end(self, session_id: str, created_at_ms: int | None, reason: str, timeout_ms: int | None) -> bool:
        """End that life, or else the current one, and return whether it was still going on."""


class Host(Unique):
    """A `SessionHost` or a `WorkerHost`. Use it to annotate code that works with either."""

    _host: Calls

    @property
    def is_ready(self) -> bool:
        """Whether this host can take new clients now. It only reads memory, so any thread's health check may use it.

        It is false while the node starts, drains or stops, has no lease, or is short of disk space, and while a worker
        has no deadline. It ignores load and elections, so a call can still fail. A worker learns of a drain with its
        next deadline.
        """
        return self._host.is_ready

    @property
    def handles(self) -> Mapping[str, SessionHandle]:
        """This host's live handles, by session id. The mapping is read-only and always current, for any thread.

        A handle is in it from the moment when a call returns it or `on_arrival` gets it, until it stops being live.
        That can happen at any time, so look it up with `get`, and still check it before each packet. `items` and
        `values` return a snapshot, so copy the mapping with `dict(host.handles.items())`. They visit every handle, and
        so does `len`.

        The mapping does not count as a reference to a handle. If your program keeps its handles nowhere else, create
        the host with `keep_alive=True`, or their sessions are not renewed.
        """
        return self._host.handles

    async def login(
        self,
        session_id: str | None = None,
        *,
        binding: Binding,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        policy: str | None = None,
        timeout_ms: int | None = None,
        replace: bool = True,
    ) -> SessionHandle:
        """Start a new life of the session for a client that has just authenticated, and return its handle.

        A life lasts from a login until the session ends or the next login replaces it. The new life has this `value`, a
        new epoch and TTL, and no spent counter or token. Any previous life ends first, on whichever node it is. A
        replayed login would therefore disconnect the real client, so **make sure that the login is fresh,** for example
        with a challenge, and put a new key into each value.

        An id is 1 to 64 printable ASCII characters without spaces. Choose one that names whatever two clients must not
        share, such as an account or a tunnel address. If you omit it, the node generates one, as the sticky strategy
        requires. `policy` is the same as for `Node.create`.

        The session lasts for as long as it has a live handle. With `ttl_ms` it ends after that time instead, wherever
        its client is by then. Only another `ttl_ms`, passed to `reconnect` or `Node.renew`, moves that deadline.

        With `replace=False`, the call starts a life only if the id has none. Otherwise it raises Rejected with
        SESSION_EXISTS, and disturbs nobody. Of racing calls at most one wins. A detached session counts as taken.
        So does that of a lost owner for one reattach window, after which the call ends it with OWNER_LOST, and gets the
        id. A gateway without a gate keeps its ids until an operator orders the takeover. An id whose life has ended is
        waited for until its last owner has certainly stopped. In a worker, the error's `session` has no value, so use
        `get` to see who has the id.

        This call, `get` and `reconnect` wait out an election or a dead owner's lease for up to `timeout_ms`, which
        defaults to one lease plus twice `timing.op_timeout_ms`. A node that is cut off from the majority refuses
        immediately, but a call waits up to two seconds for a link that is reopened with a new certificate. A call that
        fails raises `Rejected` or `Unavailable` if it had no effect, and `OutcomeUnknown` otherwise. The login of a new
        id also raises `OutcomeUnknown` if it began before its node had noticed a partition.

        Only the wait for `on_release` comes on top of the timeout. If the node does not answer at all, because it is
        paused or blocked, the call ends half a second after its timeout. If the caller has timed out or was cancelled,
        the host closes the handle that it would have returned.
        """
        arguments = all_plain(session_id, binding, value, ttl_ms, policy, timeout_ms, replace)
        handle: SessionHandle = await self._host.login(*arguments)
        handle._is_given = True
        return handle

    async def get(self, session_id: str, *, timeout_ms: int | None = None) -> Session:
        """Return the session, so that you can verify a returning client against its `value`.

        Do not restore the client's state from it, because the current owner may still save a newer value. Use the
        `value` of the handle that `reconnect` returns.

        Raises Rejected with SESSION_NOT_FOUND if there is no such session, or with SESSION_TERMINATED if it has ended.
        """
        return await self._host.get(plain(session_id), plain(timeout_ms))

    async def sessions(
        self, *, prefix: str | None = None, timeout_ms: int | None = None
    ) -> AsyncIterator[ListedSession]:
        """Yield the sessions of all nodes that have not ended, ordered by id.

        With `prefix`, you get only the ids that begin with it, and the node does not scan the others. Include the
        separator, because "bob" also matches "bobby/0" and "bob/" does not.

        A client is connected if its session is ATTACHED and `is_owner_lost` is false. The other sessions wait for their
        clients to come back.

        The listing reflects every change that completed before it began, and has each session that lasts throughout
        exactly once. It is not a snapshot, because it reads a page at a time. Each page may take `timeout_ms`, as a
        `get` does. Without a majority it raises Unavailable, also halfway, so a listing that ends is complete.

        With the sticky strategy, you get only the sessions of this host's node.
        """
        prefix, timeout_ms = all_plain(prefix, timeout_ms)
        page = await self._host.list_page(prefix, None, timeout_ms)
        while True:
            for session in page.sessions:
                yield session
            if page.next is None:
                return
            page = await self._host.list_page(prefix, page.next, timeout_ms)

    # The overloads make a call without a proof a type error. They accept two, because a program may pass on two
    # optional ones. raftstore/testing/mypy_plugin.py can tell the difference.
    @overload
    async def reconnect(
        self,
        session: Session,
        *,
        binding: Binding,
        counter: int | None,
        token: bytes | None = None,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        timeout_ms: int | None = None,
        if_unchanged: bool = False,
    ) -> SessionHandle: ...

    @overload
    async def reconnect(
        self,
        session: Session,
        *,
        binding: Binding,
        counter: None = None,
        token: bytes | None,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        timeout_ms: int | None = None,
        if_unchanged: bool = False,
    ) -> SessionHandle: ...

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
        if_unchanged: bool = False,
    ) -> SessionHandle:
        """Continue the life that you verified with `get`, and return a handle that replaces the previous one.

        If that life has ended, this raises Rejected with SESSION_TERMINATED. It never creates or revives a session.

        Pass exactly one proof of freshness that the client has authenticated: either a `counter` that increases with
        each request, or a single-use `token`, such as a random nonce or a ticket. A counter is a positive integer of at
        most 53 bits, which is enough for a timestamp in microseconds.

        A spent proof is rejected with REPLAY_DETECTED and does not disturb the current connection, so a client that
        retries a request needs a new proof. After 128 tokens you get TOKENS_EXHAUSTED, and the client must log in
        again.

        Only an accepted request spends its proof, so the copy of a refused or lost one can still take the session. A
        later counter voids it. A request with a token must expire, or be tied to its connection. A client that asks
        several nodes at once must send them the same proof.

        If another request has reconnected the session since your `get`, you get OWNERSHIP_CONFLICT with its node's
        address, and the proof is not spent. That may be the client's own earlier request, so let it send one more, and
        get the session again. Only calls with counters at one node take turns instead.

        After an owner's death, racing calls wait for its lease to expire. The newer one then usually wins, because a
        call that has waited longer starts later, by up to 180 ms. **Over slow links, an older request can still beat a
        newer one after an owner's death.** It can also do so while many clients reconnect at once.

        Only the result of a `get` knows which proofs were spent. With any other `Session`, such as one from a listing
        or one that you have rebuilt from its fields, a counter races from the start of its call, and a token needs an
        unchanged epoch.

        If you pass `value` or `ttl_ms`, they are set atomically with the new binding. **A value is written only over
        the one that you have read,** so the call binds only if the stored value still equals `session.value`. Otherwise
        it raises Rejected with VERSION_MISMATCH, or OutcomeUnknown if the previous handle had already been released for
        it. A mismatch never spends the proof, so you can get the session and verify it again. `if_unchanged=True` asks
        for the same check without a `value`.

        A last value changes the value during each reconnect. If your program returns those, or saves often, reconnect
        without either option, and then save what you derive from the handle's `value`.
        """
        verified = checked_session(session, value, if_unchanged)
        arguments = (plain(binding), *all_plain(counter, token, value, ttl_ms, timeout_ms))
        handle: SessionHandle = await self._host.reconnect(verified, *arguments)
        handle._is_given = True
        return handle

    async def end(self, session_id: str | Session, *, reason: str = "POLICY", timeout_ms: int | None = None) -> bool:
        """End the session on whichever node it is, and return when none of its handles is live or can become live.

        That also holds if its owner is dead, paused or cut off, and the call then takes up to a lease and a second. The
        result says whether there was a session. For one that has already ended, the call still waits until its last
        owner has stopped. It never ends a later life than the one that it finds, so disable the account first.

        Pass a `Session` from `get` or `sessions` in place of the id to end only that life, wherever it has moved since.
        If a later login has taken the id, that client stays connected, and the result is false.

        A listing leaves out a session that `terminate` has just ended, so pass its id to wait for its owner.

        With a healthy owner the call takes about as long as a reconnect. A node ends eight sessions of each owner at a
        time, so an embedded host should keep no more than a few dozen calls in flight.

        `reason` is one word for the audit trail, and the handle gets it as its reason at any node. If the call fails,
        the session may live on although its handle has heard that.

        An error never means that the client is gone, so call again. If `on_release` fails, the owner keeps the session,
        and this raises Unavailable with NOT_RELEASED. A node that cannot end the session, for example because it is a
        witness, raises Rejected with another node in `ask_instead`. Ask that node, as `raftstore session end` does. Any
        other OWNERSHIP_CONFLICT means that a gateway without a gate is lost. Stop its VPN, and then order the takeover
        with `raftstore failover`. A dead sticky node's sessions cannot be ended. The timeout is that of `login`.
        """
        return await self._host.end(*life_of(session_id), plain(reason), plain(timeout_ms))


class BlockingHost(Unique, ABC):
    """A `BlockingSessionHost` or a `BlockingWorkerHost`. Use it to annotate code that works with either."""

    _host: Calls

    @abstractmethod
    def _run[T](self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine on the host's event loop, and block until it finishes."""

    @property
    def is_ready(self) -> bool:
        """Whether this host can take new clients now. See `SessionHost.is_ready`."""
        return self._host.is_ready

    @property
    def handles(self) -> Mapping[str, BlockingSessionHandle]:
        """This host's live handles, by session id. See `SessionHost.handles`."""
        return self._host.handles

    def login(
        self,
        session_id: str | None = None,
        *,
        binding: Binding,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        policy: str | None = None,
        timeout_ms: int | None = None,
        replace: bool = True,
    ) -> BlockingSessionHandle:
        """Start a new life of the session. See `SessionHost.login`."""
        arguments = all_plain(session_id, binding, value, ttl_ms, policy, timeout_ms, replace)
        handle: BlockingSessionHandle = self._run(self._host.login(*arguments))
        handle._is_given = True
        return handle

    def get(self, session_id: str, *, timeout_ms: int | None = None) -> Session:
        """Return the session if it has not ended. See `SessionHost.get`."""
        return self._run(self._host.get(plain(session_id), plain(timeout_ms)))

    def sessions(self, *, prefix: str | None = None, timeout_ms: int | None = None) -> Iterator[ListedSession]:
        """Yield the sessions of all nodes that have not ended. See `SessionHost.sessions`."""
        prefix, timeout_ms = all_plain(prefix, timeout_ms)
        page = self._run(self._host.list_page(prefix, None, timeout_ms))
        yield from page.sessions
        while page.next is not None:
            page = self._run(self._host.list_page(prefix, page.next, timeout_ms))
            yield from page.sessions

    @overload
    def reconnect(
        self,
        session: Session,
        *,
        binding: Binding,
        counter: int | None,
        token: bytes | None = None,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        timeout_ms: int | None = None,
        if_unchanged: bool = False,
    ) -> BlockingSessionHandle: ...

    @overload
    def reconnect(
        self,
        session: Session,
        *,
        binding: Binding,
        counter: None = None,
        token: bytes | None,
        value: bytes | None = None,
        ttl_ms: int | None = None,
        timeout_ms: int | None = None,
        if_unchanged: bool = False,
    ) -> BlockingSessionHandle: ...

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
        if_unchanged: bool = False,
    ) -> BlockingSessionHandle:
        """Continue the life that you have verified. See `SessionHost.reconnect`."""
        verified = checked_session(session, value, if_unchanged)
        arguments = (plain(binding), *all_plain(counter, token, value, ttl_ms, timeout_ms))
        handle: BlockingSessionHandle = self._run(self._host.reconnect(verified, *arguments))
        handle._is_given = True
        return handle

    def end(self, session_id: str | Session, *, reason: str = "POLICY", timeout_ms: int | None = None) -> bool:
        """End the session, and return when none of its handles is live. See `SessionHost.end`."""
        return self._run(self._host.end(*life_of(session_id), plain(reason), plain(timeout_ms)))
