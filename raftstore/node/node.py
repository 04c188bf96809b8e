"""`Node`, the class that an application embeds.

`Node` is the public facade. It validates requests, passes them to the node's own event loop, and waits for the results.
`Runtime` does the work on that loop.
"""

import asyncio
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self, overload

from uvloop import new_event_loop

from raftstore.config import ClusterConfig
from raftstore.core.proposals import Answer, Request, Requests, Ticket
from raftstore.errors import InvalidArgument, Rejected, TransportError, Unavailable
from raftstore.host.callback_checks import checked
from raftstore.host.callbacks import refuse_inside_release
from raftstore.host.dispatch import (
    AssignedCallback,
    FencedCallback,
    LateCommitCallback,
    NodeCallback,
    ReleaseCallback,
    TableCallback,
)
from raftstore.members import ClusterMap, plain_settings
from raftstore.members.cluster_ids import checked_cluster_id, no_cluster_yet, require_cluster
from raftstore.node import cluster_changes, status
from raftstore.node.calls.attach import Attachment, AttachOptions, is_login_on_low_disk
from raftstore.node.calls.node_api import NodeApi
from raftstore.node.disk.backup import Backup
from raftstore.node.environment import PRODUCTION, Environment
from raftstore.node.handles.ending import End
from raftstore.node.health_port import HealthPort
from raftstore.node.moves.migration import migrate
from raftstore.node.moves.successors import placement_of, successors
from raftstore.node.requests.scans import get_session, peek_session
from raftstore.node.runtime import Runtime
from raftstore.node.serving.releaser import is_inside_release
from raftstore.node.serving.serving_node import ServingNode
from raftstore.node.settled_check import Settling
from raftstore.ownership import to_session
from raftstore.ownership.gateway_reports import check_names
from raftstore.protocol import ops
from raftstore.protocol.ending import life_of
from raftstore.protocol.plain import all_plain, checked_type, plain, text_or_none
from raftstore.protocol.structures import checked_changes, checked_map, checked_op_id, checked_peers
from raftstore.protocol.table_limits import operation_for
from raftstore.routing import Placement
from raftstore.session_ops import AFTER_EVENT, CONSISTENCY, PROMISE_MS, PROMISED_EPOCH, PROMISED_FOR
from raftstore.status import (
    AuditEvent,
    DrainProgress,
    Explanation,
    FailoverResult,
    Outcome,
    Ownership,
    Status,
)
from raftstore.system.bridge import INBOX_MAX, Bridge
from raftstore.system.clock import Clock, SystemClock
from raftstore.system.log_fields import stop_working_for, work_for
from raftstore.system.log_queue import LOG_QUEUE
from raftstore.system.platform import require_node_platform
from raftstore.system.tasks import TaskSet, shielded
from raftstore.system.threads import loop_has_ended
from raftstore.system.unique import Unique, view_of
from raftstore.transport.tls import TlsContexts, TlsFiles
from raftstore.types import Binding, OpId, Reason, Session, SessionState, Table

if TYPE_CHECKING:
    from raftstore.node.http.server import AdminServer

START_TIMEOUT_MS = 30_000  # how long `Node.start` and `async with node` wait for the lease by default
ASKED_BY = ops.Word("asked_by")
STOPPED_BEFORE_ANSWER = Answer(False, Reason.NODE_STOPPING)  # what a caller gets if the node's loop ends first


class Node(NodeApi, Unique):
    """One node of the cluster, running inside your program. For example::

        async with Node(ClusterConfig.load("cluster.conf"), "vpn-1") as node:
            session = await node.create("alice")

    Entering the `async with` block starts the node and waits until it is ready. Leaving the block shuts it down
    gracefully. Most servers then use a `SessionHost` rather than calling the session operations directly. If your
    program uses threads instead of asyncio, use `BlockingNode`.

    The node runs its own event loop in a dedicated thread, and you can await its methods from any loop. It still shares
    the GIL with your program, so a call that holds the GIL for a long time, such as `json.loads` on a large document,
    stalls the node and can get its sessions fenced. A slow log handler does not, because the node's records are queued.

    After a fork the node survives in the parent only. In the child no handle is live, and calls raise
    `Unavailable`. Your main thread may return, and you may stop the node in `atexit`, provided that you have imported
    raftstore before. A `Gateway` needs the main thread.

    With `insecure`, the nodes talk to each other without TLS. This works only on loopback addresses.

    With `own_thread=False`, the node runs on the loop that starts it. Use this only if nothing else runs on that loop.

    The node serves the HTTP API that `cluster.conf` names. With `api=False` it does not, so no command or worker can
    reach it.

    With `wait_for_address`, the node starts even if its machine does not have the node's address yet, for example after
    a power failure. It logs this, and starts listening as soon as the address appears.

    With `health_port`, the node answers `/livez`, `/readyz` and `/settledz` over plain HTTP on that port, on all
    addresses, from the beginning of `start` until it has stopped.
    """

    _runtime: Runtime
    _settling: Settling

    def __init__(
        self,
        config: ClusterConfig,
        node_id: str,
        *,
        insecure: bool = False,
        own_thread: bool = True,
        api: bool = True,
        wait_for_address: bool = False,
        health_port: int = 0,
        clock: Clock | None = None,
        environment: Environment = PRODUCTION,
    ) -> None:
        require_node_platform()
        if not isinstance(config, ClusterConfig):
            advice = "read the file with ClusterConfig.load(path)"
            raise InvalidArgument("config", f"must be a ClusterConfig, not {type(config).__name__}; {advice}")
        node_id, health_port = all_plain(node_id, health_port)
        config.node(node_id)  # This raises ConfigError if cluster.conf has no such node.
        if type(health_port) is not int or not 0 <= health_port <= 65_535:
            raise InvalidArgument("health_port", f"must be an int from 1 to 65535, or 0 for none, not {health_port!r}")
        if wait_for_address:
            environment = replace(environment, links=partial(environment.links, wait_for_address=True))
        self.config = config
        self.node_id = node_id
        self._own_thread = own_thread
        self._server_class = _import_server() if api else None
        self._wait_for_address = wait_for_address
        self._server: AdminServer | None = None
        self._health_port = HealthPort(node_id, {health_port: "health_port"}) if health_port else None
        self._stops = TaskSet()
        self._group_problem: str | None = None
        self._runtime = Runtime(config, node_id, insecure, clock or SystemClock(), environment)
        self._requests = self._runtime.requests

    # --- lifecycle ---------------------------------------------------------------------------------------------
    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.stop()

    async def start(self, *, wait_ms: int | None = START_TIMEOUT_MS) -> None:
        """Start the node, and return when it has caught up with the cluster and holds its lease.

        If that takes longer than `wait_ms` milliseconds, the node stops again and raises Unavailable with the reason.
        The same timeout covers waiting for a data directory that another process still holds. With `wait_ms=None` it
        waits for neither.

        Raises StorageError, TransportError or ConfigError if the node cannot start at all, for example under gevent or
        eventlet. A node can be started only once.
        """
        runtime = self._runtime
        caller_loop = asyncio.get_running_loop()
        if runtime.dispatcher.loop is not None:
            raise Unavailable(Reason.NODE_STOPPING, f"{self.node_id} was already started once; create a new Node")
        until_ns = runtime.clock.now_ns() + (plain(wait_ms) or 0) * 1_000_000
        work_for(runtime)
        try:
            if runtime.environment.queues_log:
                LOG_QUEUE.open(runtime, runs_here=not self._own_thread)
            loop, thread = (new_event_loop(), f"raftstore-{self.node_id}") if self._own_thread else (caller_loop, None)
            self._bridge = Bridge(loop, thread, runtime.end_of_inputs)
            if self._own_thread:
                loop.call_soon_threadsafe(work_for, runtime)
            runtime.answers_ready = self._bridge.send_answers
            runtime.dispatcher.loop = caller_loop
            self._settling = Settling(runtime)
            if self._health_port is not None:
                await self._bridge.run(self._health_port.open())
            await self._bridge.run(runtime.open(until_ns))
            if self._health_port is not None:
                self._health_port.node = self
            if self._server_class is not None:
                await self._bridge.run(self._serve_api(self._server_class))
            if wait_ms is not None:
                await self.wait_ready(max(0, (until_ns - runtime.clock.now_ns()) // 1_000_000))
        except BaseException:
            await self.stop()
            raise

    async def stop(self, *, drain: bool = False, release_timeout_ms: int | None = None) -> None:
        """Shut the node down gracefully, so that other nodes can take over its sessions immediately.

        With `drain`, the node first moves its sessions to the other nodes. This method starts no threads, so you can
        also use it in an `atexit` handler.

        The node then calls `on_release` for each remaining session, for as long as those calls make progress. Meanwhile
        it keeps serving the others, and hands over any session whose client has gone elsewhere. All releases may take
        `release_timeout_ms`, by default 25 s, which does not include the drain. If they take longer, or async callbacks
        hang, the node logs how many it has skipped, and other nodes must wait for its lease to expire.

        The node keeps renewing the sessions that it has released, and no other node takes them over until the stop has
        finished. If you rely on `on_arrival`, pass `drain`, so that the sessions arrive elsewhere without that delay.

        A last value waits out an election, and without a majority it waits on disk for the node's next start. The
        summary in the log counts those values, and any that are or may be lost. See "Stops and drains" in the manual.
        """
        runtime = self._runtime
        runtime.dispatcher.refuse_stop_inside_release()
        runtime.shutdown.set_release_timeout(plain(release_timeout_ms))
        if self._is_forked():
            return
        if runtime.dispatcher.loop is not None and not self._bridge.has_ended:
            with suppress(Unavailable):  # The node's loop has already ended, for example in another stop.
                await self._bridge.run(self._stop_runtime(drain, runtime.gateway.may_announce_leave))
            await self._bridge.close()
        stop_working_for(runtime)
        await LOG_QUEUE.close(runtime)

    async def _stop_runtime(self, drain: bool, may_announce_leave: bool) -> None:
        """The stop goes on if its caller is cancelled, and the health port must still close after it."""
        stopping = self._runtime.stop(drain=drain, may_announce_leave=may_announce_leave)
        if (health_port := self._health_port) is None:
            await stopping
            return

        async def stop_and_close() -> None:
            try:
                await stopping
            finally:
                await health_port.close()

        task = asyncio.get_running_loop().create_task(stop_and_close())
        self._stops.add(task)
        await shielded(task)

    async def _serve_api(self, server_class: type[AdminServer]) -> None:
        self._server = server_class(self, wait_for_address=self._wait_for_address)
        self._runtime.stop_api = self._server.stop
        try:
            await self._server.start()
        except TransportError as problem:
            problem.add_note(f"Change `api` of {self.node_id} in cluster.conf, or pass api=False to do without it")
            raise

    def _note_group_problem(self, problem: str | None) -> None:
        """Record for the status why the API cannot admit `worker_group`, or None if it can."""
        self._group_problem = problem

    def asked_by(self, name: str) -> Self:
        """Return a view of this running node that attributes each change to `name` in the audit trail.

        For example, ``await node.asked_by("alice").drain()``. Without this, the trail names only the node.
        """
        name = plain(name)
        ASKED_BY.validate(name)
        same = view_of(self)
        same._requests = Requests(self.config, self._runtime.current_map, name)
        return same

    def _with_priority(self) -> Self:
        """Return a view of this running node for its gateway, whose operations are accepted even under overload."""
        same = view_of(self)
        same._requests = self._requests.with_priority()
        return same

    async def wait_ready(self, wait_ms: int) -> None:
        """Wait until this node can serve. After `wait_ms` milliseconds, raise Unavailable with the reason."""
        await self._bridge.run(self._opened().wait_ready(plain(wait_ms)))

    async def wait_failed(self) -> str:
        """Wait until the node has failed permanently, and return the reason.

        Raises Unavailable if the node is stopped first.
        """
        return await self._bridge.run(self._opened().wait_failed())

    def _opened(self) -> Runtime:
        runtime = self._runtime
        if not runtime.is_open or self._bridge.is_forked:
            raise self.not_running()
        if self._bridge.has_ended:
            raise loop_has_ended()
        if self._bridge.inbox.is_full:
            problem = f"{INBOX_MAX} requests are already waiting, because the node's event loop is stalled"
            raise Unavailable(Reason.OVERLOADED, problem)
        return runtime

    def _is_forked(self) -> bool:
        """Return whether this is a child's copy. A fork in C skips the hook that tells the runtime."""
        return self._runtime.is_forked or (self._runtime.is_open and self._bridge.is_forked)

    def not_running(self) -> Unavailable:
        """Return the error for a call that is made while the node is not running in this process."""
        if self._is_forked():
            detail = "runs in the parent process, from which this one was forked; call it there"
        elif self._runtime.is_stop_wanted:
            detail = "has stopped, and cannot be started again; create a new node"
        elif self._runtime.dispatcher.loop is not None:
            detail = "is still starting; wait until start returns"
        else:
            detail = "is not running; start it first"
        return Unavailable(Reason.NODE_STOPPING, f"{self.node_id} {detail}")

    def _call[T](self, function: Callable[[Runtime], T]) -> T:
        """Call a quick function of the running node on its own thread, and return the result."""
        runtime = self._opened()
        return self._bridge.call(lambda: function(runtime))

    @property
    def certificates(self) -> TlsContexts:
        """The certificates that this node authenticates with. They are reloaded when the files change."""
        links = self._opened().links
        me = self.config.node(self.node_id)
        if links.certificates is None:
            files = TlsFiles(self.config.ca_path, me.cert, me.key)
            links.certificates = TlsContexts(files, self.config.cluster, me.id, links.revoked_in_cluster)
        return links.certificates

    # --- operations: SessionOps has their methods ----------------------------------------------------------------
    def _do(self, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int | None) -> Awaitable[Session]:
        fields = all_plain(*fields)
        timeout_ms = plain(timeout_ms)
        if op.creates:
            chosen_id, *others = fields
            fields = (self._runtime.id_of_new_session(chosen_id, self._runtime.environment.entropy), *others)
        request = self._requests.make(op, fields, timeout_ms)
        runtime = self._opened()
        if op is not ops.attach and is_inside_release(runtime, request.session_id):
            if not op.is_write:  # It would wait for the calling callback, or invalidate the release.
                detail = "on_release is running for it, and may only call set_value and renew"
                raise Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=request.session_id)
            request.is_in_release = True
        if op is ops.migrate:  # It takes several operations.
            session_id, version, to = fields[:3]
            return self._migrate(runtime, session_id, version, to, timeout_ms)
        if op is ops.renew and fields[op.ttl_at] is None:
            return self._renew_without_shortening(runtime, request)
        if op is ops.attach:
            session_id, binding, nonce, *options = request.fields
            caller = self._with_priority() if is_login_on_low_disk(runtime.core, runtime.gateway) else self
            call = Attachment(caller, session_id, Binding(*binding), nonce, timeout_ms, AttachOptions(*options))
            return call.run(runtime.driver)
        if request.gives_up and (runtime.application.needs_release() or request.asked_by):
            return self._give_up(runtime, request)  # The program must be notified.
        if request.gives_up and runtime.promises.would_break(request):
            return self._give_up(runtime, request)
        return self._propose(runtime, request)

    async def end(
        self, session_id: str | Session, *, reason: str = "POLICY", force: bool = False, timeout_ms: int | None = None
    ) -> bool:
        """End the session on whichever node it is, and return when nobody serves it. See `SessionHost.end`.

        With `force`, a failed release at another node does not keep the session. The call terminates it anyway, and
        waits until that owner's lease of the moment has expired, so the default timeout doubles. Traffic that checks
        neither a handle nor `owns` may go on. A hook that still cannot release the client closes its gate for all.
        """
        reason, timeout_ms = all_plain(reason, timeout_ms)
        return await self._end_life(*life_of(session_id), reason=reason, force=force, timeout_ms=timeout_ms)

    async def _end_life(
        self, session_id: str, created_at_ms: int | None, *, reason: str, force: bool, timeout_ms: int | None
    ) -> bool:
        """Do the same for the HTTP API, whose caller names a life without sending its whole `Session`."""
        registry = self._runtime.registry
        return await End(self, registry, None, session_id, created_at_ms, reason, timeout_ms, force).run()

    async def _check_login(self, session_id: str, binding: Binding, description: str) -> None:
        """Raise Rejected if this node's gateway refuses the login that a connect script wants to attach."""
        await self._runtime.gateway.check_login(session_id, binding, description)

    async def _renew_without_shortening(self, runtime: Runtime, request: Request) -> Session:
        """Propose a renewal by the default TTL, or by the time that the session has left if that is longer.

        The version ties the renewal to the expiry that was read, and it is applied no earlier than the replica's clock.
        """
        session_id, version, default_ms = request.fields
        machine = runtime.machine
        record = machine.sessions.get(session_id)
        if record is None or record.state_version < version:  # The caller may have seen another replica.
            machine = (await self._ready_to_read("linearizable", request.timeout_ms)).machine
            record = machine.sessions.get(session_id)
        if record is not None:
            left_ms = min(record.expires_at_ms - machine.clock_ms, machine.params["ttl_max_ms"])
            request.fields = (session_id, version, max(default_ms, left_ms))
        renewed: Session = await self._propose(runtime, request)
        return renewed

    async def _migrate(
        self, runtime: Runtime, session_id: str, version: int, to: str, timeout_ms: int | None
    ) -> Session:
        await refuse_inside_release(runtime.dispatcher, session_id)
        return await self._bridge.run(
            migrate(runtime, self._requests, session_id, version, to, "MIGRATION", timeout_ms)
        )

    async def _give_up(self, runtime: Runtime, request: Request) -> Session:
        await refuse_inside_release(runtime.dispatcher, request.session_id)  # A host also releases in the background.
        return to_session((await self._bridge.run(runtime.give_up(request))).record)

    async def _propose(self, runtime: ServingNode, request: Request) -> Any:
        """Propose an operation to the cluster. When it is committed, return its session, or None if it has none."""
        refusal = runtime.core.known_refusal
        if refusal is not None:
            # Without a majority, all callers keep retrying. The answer is already known, so give it here and keep the
            # retries off the node's event loop. Yielding keeps them from starving the caller's loop too.
            runtime.count_refusal(refusal[0])
            await asyncio.sleep(0)
            raise Unavailable(*refusal)
        request.is_callers = True
        ticket = Ticket(request)
        try:
            answer = await self._bridge.ask(functools.partial(runtime.submit_for_caller, ticket), STOPPED_BEFORE_ANSWER)
        except asyncio.CancelledError:
            self._bridge.inbox.post(lambda: runtime.caller_left(ticket))
            raise
        if answer.decided and answer.reason is None:
            return None if answer.record is None else to_session(answer.record)
        raise runtime.error_of(ticket, answer)

    # --- reading ---------------------------------------------------------------------------------------------------
    def owns(self, session_id: str | None, epoch: int | None = None) -> bool:
        """Return whether this node may act for the session right now, and under `epoch` if you pass one.

        Call this before each packet. It only reads memory, and you can call it from any thread. It returns True only if
        this process has bound the session, has reported that to its caller, and holds its lease. For None, such as the
        result of your own lookup for a stranger's packet, it returns False.

        When it becomes False unexpectedly, `on_fenced` or `on_release` reports that. It becomes True again only with a
        new binding or with `on_assigned`. Without `on_release`, it is also False without a callback while a move is
        undecided.

        Your program can be paused between this check and the action that it guards. To be safe even then, pass the
        epoch as a fencing token to any system that receives the node's actions.
        """
        if type(session_id) is not str:  # A call for each packet would double the cost of this method.
            session_id = text_or_none("session_id", session_id)
        if epoch is not None and type(epoch) is not int:
            epoch = checked_type("epoch", epoch, int)
        runtime = self._runtime
        return runtime.is_open and runtime.owned.owns(session_id, epoch)

    def owned_epoch(self, session_id: str | None) -> int | None:
        """Return the epoch under which this node may act for the session right now, or None if it may not."""
        if type(session_id) is not str:
            session_id = text_or_none("session_id", session_id)
        runtime = self._runtime
        return runtime.owned.epoch(session_id) if runtime.is_open and session_id is not None else None

    async def promise(self, session_id: str, epoch: int | None = None, *, for_ms: int = PROMISE_MS) -> Ownership:
        """Like `owns`, but also guarantee that no other node acts for the session for the returned `valid_ms`.

        Use this for a data path in another process, which cannot call `owns` before each packet. That process must
        count `valid_ms` from before it sent its request. The node waits for that time to pass before it moves or ends
        the session, and before it leaves the cluster. `for_ms` is the longest guarantee that you want.

        A handle of this node's host or workers waits for that time too, which can add a second to a call. From the
        start of that wait until the handle has ended, `owns` is False, unless `for_ms` is 0. Until the handle is
        released too, no time is promised.
        """
        session_id, epoch, for_ms = all_plain(session_id, epoch, for_ms)
        ops.SESSION_ID.validate(session_id)
        PROMISED_EPOCH.validate(epoch)
        PROMISED_FOR.validate(for_ms)
        runtime = self._runtime
        if not runtime.is_open:
            return {"owns": False, "epoch": None, "valid_ms": 0}
        return await self._bridge.run(runtime.promises.make(session_id, epoch, for_ms))

    @property
    def lease_until_ns(self) -> int:
        """The CLOCK_BOOTTIME time from which this node may no longer act for any session, or 0 without a lease.

        Pass this deadline to anything that forwards packets without calling `owns`, so that forwarding stops even if
        your program hangs or is killed. You can read it from any thread.

        The node keeps extending the deadline, so read it again well before it passes. How often it moves depends on
        `[timing]`. With a short lease, it is at most `short_lease_ms` away and moves five times in that period: every
        100 ms for a lease of 500 ms. Otherwise it is at most `lease_ttl_ms` away and moves at least three times in that
        period: once a second for the default of three seconds.
        """
        runtime = self._runtime
        return runtime.owned.lease_until_ns if runtime.is_open else 0

    def preferred_owner(self, session_id: str) -> str | None:
        """Return the node that the id names or, for any other id, the best node to create the session on.

        With the "shared" strategy this is only a hint; use `get` to find the current owner. You can call this from any
        thread.
        """
        session_id = plain(session_id)
        ops.SESSION_ID.validate(session_id)
        if self.config.is_sticky and (named := self._runtime.sticky_node(session_id)):
            return named
        now = None if self.config.is_sticky else self._runtime.current_map()
        weights = self.config.weights if now is None else now.weights
        return placement_of(tuple(weights.items())).preferred_node(session_id)

    def public_address(self, node_id: str) -> str | None:
        """Return the address at which VPN clients reach that node, or None if the cluster map has none. Thread-safe.

        A node that has just started may not have the map yet. To find the address that your own server should listen
        on, use `node.config.node(node.node_id).public_address`, which comes from `cluster.conf`.
        """
        return self._runtime.public_address(text_or_none("node_id", node_id))

    async def get(
        self, session_id: str, *, consistency: str = "linearizable", timeout_ms: int | None = None
    ) -> Session:
        """Read the session.

        With `consistency="linearizable"`, the result reflects every change that completed before this call. With
        "local", the node reads its own replica, which may be stale but needs no other node.

        Raises Rejected with SESSION_NOT_FOUND if there is no such session.
        """
        session_id = plain(session_id)
        timeout_ms = plain(timeout_ms)
        ops.SESSION_ID.validate(session_id)
        self._requests.timeout_ms.validate(timeout_ms)
        if elsewhere := self._runtime.why_elsewhere(session_id):
            raise elsewhere
        runtime = await self._ready_to_read(consistency, timeout_ms)
        return peek_session(runtime, session_id) or await self._bridge.run(get_session(runtime, session_id))

    async def _ready_to_read(self, consistency: str, timeout_ms: int | None = None) -> Runtime:
        """Return the runtime once its replica reflects every change that completed before this call.

        With `consistency="local"`, return it immediately.
        """
        consistency = plain(consistency)
        CONSISTENCY.validate(consistency)
        runtime = self._opened()
        if consistency == "linearizable" and not runtime.core.may_read_now():
            has_ended = Unavailable(Reason.NODE_STOPPING, f"{self.node_id} has stopped")
            problem = await self._bridge.ask(lambda deliver: runtime.read(timeout_ms, deliver), has_ended)
            if problem is not None:
                raise problem
        return runtime

    async def snapshot(self, *, consistency: str = "linearizable") -> AsyncGenerator[bytes]:
        """Iterate over the bytes of a backup file that holds the state of the whole cluster.

        `raftstore snapshot restore` creates a new cluster from the file. Read it to the end promptly, because until
        then the node uses extra memory for each session that changes.

        `consistency` is the same as for `get`. Without a majority, a "local" backup also includes the log entries that
        the node does not know to be committed.
        """
        consistency = plain(consistency)
        runtime = await self._ready_to_read(consistency)
        backup = self._bridge.call(lambda: Backup(runtime.core, runtime.persistence, is_local=consistency == "local"))
        try:
            for piece in await backup.pieces():
                yield piece
        finally:
            with suppress(RuntimeError):  # The node's loop has ended in the meantime.
                self._bridge.inbox.post(backup.release)

    async def list_sessions(
        self,
        *,
        owner: str | None = None,
        state: SessionState | str | None = None,
        limit: int = 100,
        after: str | None = None,
        prefix: str | None = None,
        consistency: str = "linearizable",
        timeout_ms: int | None = None,
    ) -> list[Session]:
        """Return a page of sessions, ordered by id. It includes those that have ended, unlike `SessionHost.sessions`.

        A page has at most `limit` sessions (1 to 1000). To get the next page, pass the last id as `after`. A page with
        fewer than `limit` sessions is the last one. Use `owner` and `state` to filter.

        With `prefix`, you get only the ids that begin with it, and the node does not scan the others. To list the
        sessions of one account, include the separator, because "bob" also matches "bobby/0" and "bob/" does not.

        `consistency` and `timeout_ms` are the same as for `get`, so without a majority this raises Unavailable. Pass
        "local" only if an old list does no harm, as on a status page.

        Raises Unavailable with OVERLOADED if too many listings are in progress.
        """
        owner = text_or_none("owner", owner)
        after = text_or_none("after", after)
        limit, prefix, timeout_ms = all_plain(limit, prefix, timeout_ms)
        self._requests.timeout_ms.validate(timeout_ms)
        runtime = await self._ready_to_read(consistency, timeout_ms)
        return await self._bridge.run(runtime.listings.page(owner, state, limit, after, prefix))

    def status(self) -> Status:
        """Return this node's view of itself and the cluster, as plain JSON types."""
        why_not_serving = self._runtime.gateway.why_not_serving()
        of_node = self._call(lambda runtime: status.node_status(runtime, why_not_serving, self._group_problem))
        if self._server is not None:
            of_node["link_problems"] += self._server.problems()
        return {**of_node, **self._runtime.gateway.status()}

    def explain(self, session_id: str) -> Explanation:
        """Return who owns the session, since when, and why a reattach here would be refused, as plain JSON types."""
        return self._call(lambda runtime: status.explain(runtime, plain(session_id)))

    def outcome(self, op_id: OpId) -> Outcome | None:
        """Look up the result of an operation that raised OutcomeUnknown.

        The `outcome` key stays "unknown" until the operation is decided. Call this on the node that received the
        operation, because other nodes do not know it and return None. A node forgets all outcomes when it restarts.
        """
        op_id = checked_op_id(op_id)
        return self._call(lambda runtime: status.outcome(runtime, op_id))

    def ready(self) -> list[tuple[str, bool, str]]:
        """Check whether this node can serve now. Returns a (name, passed, detail) tuple for each check."""
        why_not_serving = self._runtime.gateway.why_not_serving()
        return self._call(lambda runtime: status.ready(runtime, why_not_serving))

    def settled(self) -> list[tuple[str, bool, str]]:
        """Check whether this node has rejoined the cluster, as in a rolling update. Returns the same format as `ready`.

        Until that has passed once, it also needs this node's seat, and a link to each voter that runs. It passes while
        another node is down, so it does not say that one more can be spared.
        """
        why_not_serving = self._runtime.gateway.why_not_serving()
        return self._call(lambda _: self._settling.checks(why_not_serving))

    def alive(self) -> list[tuple[str, bool, str]]:
        """Check whether this process is alive, regardless of the cluster. Returns the same format as `ready`."""
        return self._call(status.alive)

    def cluster_id(self) -> str:
        """Return the id of this node's cluster, to store with a cursor for `events`. A restore makes a new one.

        With the "sticky" strategy, each node has its own. Raises Unavailable until the node has joined a cluster.
        """
        if found := self._opened().core.raft.cluster_id:
            return found
        raise no_cluster_yet(self.node_id)

    # Released programs treat an event as a `dict`, which a type checker does not allow for a `TypedDict`.
    @overload
    def events(self, after: int = 0, *, cluster_id: None = None) -> AsyncIterator[dict[str, Any]]: ...
    @overload
    def events(self, after: int = 0, *, cluster_id: str) -> AsyncIterator[AuditEvent]: ...
    async def events(self, after: int = 0, *, cluster_id: str | None = None) -> AsyncIterator[Mapping[str, Any]]:
        """Yield the audit events after number `after`, and wait for new ones. Raises Unavailable after a stop.

        At a restore, the numbers jump above all earlier ones. Any cursor therefore leads to the event "Restored", or to
        a gap that covers it. Events that you read before it may have been undone.

        If you store a number to continue from, store `cluster_id()` with it, and pass both. In a restored or any other
        cluster the call then raises Rejected with CLUSTER_MISMATCH. With `cluster_id`, type checkers also know each
        event as an `AuditEvent`.

        One event named "AuditGap" stands for the events that this node lacks, for example because it caught up from a
        snapshot. It has only the keys `event`, `from`, `to` and `number`. Another node may have those events, so
        continue from your cursor there. If all nodes lack them, continue from the gap's `number`.
        """
        async with aclosing(self._event_batches(after, cluster_id)) as batches:
            async for batch in batches:
                for event in batch:
                    yield event

    async def _event_batches(self, after: int, cluster_id: str | None = None) -> AsyncGenerator[list[dict[str, Any]]]:
        """Like `events`, but yield all that are at hand, for callers that pay for each step."""
        after, cluster_id = all_plain(after, cluster_id)
        AFTER_EVENT.validate(after)
        if cluster_id is not None:  # Once is enough, because a node must be restarted to join another cluster.
            require_cluster(checked_cluster_id("cluster_id", cluster_id), self.cluster_id(), self.node_id)
        while True:
            runtime = self._opened()
            batch = await self._bridge.run(runtime.events_stream.next(after, runtime.core.replica, runtime.audit))
            after = batch[-1]["number"]
            yield batch

    def audit_end(self) -> int:
        """Return the number of the latest audit event on this node."""
        return self._opened().audit_end

    # --- the table ---------------------------------------------------------------------------------------------------
    def table(self) -> Table:
        """Return this node's copy of the shared table. This is cheap, and you can call it from any thread."""
        return self._opened().machine.table

    async def read_table(self, *, consistency: str = "linearizable") -> Table:
        """Read the table. `consistency` means the same as for `get`."""
        return (await self._ready_to_read(consistency)).machine.table

    async def change_table(self, expected_version: int, changes: Mapping[str, bytes | None]) -> int:
        """Atomically set these names to new values, and return the new version of the table. None removes a name.

        Pass the version of the table that your change is based on. If the table has changed since, you get Rejected
        with VERSION_MISMATCH; read the table again and retry. The sticky strategy has no table.

        Names that start with "gateway/" are reserved for the gateways' reports.
        """
        expected_version = plain(expected_version)
        changes = checked_changes(changes)
        pairs = list(changes.items())
        request = self._requests.make(operation_for(pairs, self._runtime.current_map()), (expected_version, pairs))
        runtime = self._opened()
        check_names(changes, runtime.machine.table, runtime.machine.nodes)
        await self._propose(runtime, request)
        return expected_version + 1

    # --- administration ----------------------------------------------------------------------------------------------
    async def drain(self, *, end_in_ms: int | None = None, force: bool = False) -> DrainProgress:
        """Stop accepting new sessions, and move all sessions to the other nodes. Returns how many moved and failed.

        A host with `on_notice` hears of it first, and the clients that then go by themselves count as `left`. Raises
        Rejected (NODE_DRAINING) while another drain is running. `raftstore drain` waits for that drain instead, and so
        does `stop(drain=True)` if it gives notices.

        A working gateway raises Unavailable (CHANGE_REFUSED) if no other gateway can serve its clients, unless you pass
        `force`. If that situation arises during the drain, the remaining sessions stay, and the drain is undone
        automatically.

        With the "sticky" strategy, sessions cannot move. The node stops renewing them, so they end when their TTL
        expires, or all together after `end_in_ms` milliseconds. The call returns immediately, with the number of
        remaining sessions and the maximum time until the node is empty (`status` shows both). `undrain` or a restart
        ends the drain.
        """
        end_in_ms = plain(end_in_ms)
        ops.Number("end_in_ms", optional=True).validate(end_in_ms)
        ops.Flag("force").validate(force)
        return await self._bridge.run(self._opened().drain.run(self._requests, end_in_ms, force=force))

    async def undrain(self) -> None:
        """Undo a drain, so that the node accepts sessions again. Sessions that have moved stay where they are.

        A drain in progress is stopped first, and counts the remaining sessions as failed. Notices are not withdrawn, so
        a client that has had one may still leave, and its deadline still counts for the next drain. A sticky node
        resumes renewing its sessions. Raises Unavailable if the node is stopping.
        """
        await self._bridge.run(self._opened().drain.undo(self._requests))

    async def failover_all(self, owner: str) -> FailoverResult:
        """Take over all sessions of a lost node, and distribute them among the live nodes by weight.

        Returns how many sessions each node took, how many were refused, and the last problem. With `takeover = "auto"`,
        the nodes do this automatically. Raises Rejected with OWNER_STILL_LIVE until the lease of `owner` has expired.

        A gateway without a gate is never taken over automatically, because it may keep forwarding after its lease
        expires. Call this for such a gateway only when you know that its VPN has stopped. The call vouches for that
        whole VPN, so no request about a single session can replace it. Until it has run, `attach`, `failover`, `create`
        and `end` get OWNERSHIP_CONFLICT, whoever asks.
        """
        owner = checked_type("owner", owner, str)
        return await self._bridge.run(self._opened().takeovers.order(owner, self._requests.asked_by))

    async def bootstrap(self) -> ClusterMap:
        """Bootstrap a new cluster, once all nodes in `cluster.conf` are running with empty data directories.

        You can call this on any node. It returns the cluster map, and calling it again changes nothing.
        """
        return await self._bridge.run(cluster_changes.bootstrap(self._opened().core, self._asked_by()))

    def _asked_by(self) -> str:
        return self._requests.asked_by or f"node:{self.node_id}"

    def cluster_map(self) -> ClusterMap | None:
        """Return the cluster's members and shared settings, as this node has applied them.

        Returns None before the bootstrap.
        """
        return self._opened().machine.cluster_map

    async def change_map(self, wanted: ClusterMap) -> ClusterMap:
        """Put a changed cluster map into effect. Derive it from the current map with methods such as `with_member`.

        Raises Unavailable with CHANGE_REFUSED if the change is not allowed now, or if another change came first.
        """
        wanted = checked_map(wanted)
        runtime = self._opened()
        now = runtime.machine.cluster_map
        if self.config.is_sticky and now is not None and _from_file(wanted) != _from_file(now):
            problem = (
                "cannot change in the sticky strategy, except its level and its revocations; edit cluster.conf and "
                "restart the node"
            )
            raise InvalidArgument("map", problem)
        return await self._bridge.run(cluster_changes.change_map(runtime.core, wanted, self._asked_by()))

    async def transfer_leadership(self, to: str | None = None) -> str:
        """Transfer leadership to node `to`, or to the best candidate. Returns the id of the new leader."""
        if self.config.is_sticky:
            raise InvalidArgument("strategy", "is sticky, so each node is always its own leader")
        if to is not None:
            to = checked_type("to", to, str)
            self._requests.check_node(to)
        return await self._bridge.run(cluster_changes.transfer_leadership(self._opened().core, to))

    def successors(self, *, well_for_ms: int | None = None) -> Placement:
        """Return the nodes that would get a lost node's sessions now. All nodes agree on this, unless one is lagging.

        With `well_for_ms`, return only the other gateways that have been healthy for that long. There may be none.
        """
        without = "" if well_for_ms is None else self.node_id
        return self._call(lambda runtime: successors(runtime, without, plain(well_for_ms)))

    def isolate(self, peers: set[str]) -> None:
        """Cut this node off from these peers, until you call the method again without them. For tests."""
        node_ids = checked_peers(peers)
        self._call(lambda runtime: runtime.isolate(node_ids))

    # --- callbacks ---------------------------------------------------------------------------------------------------
    def on_fenced(self, callback: FencedCallback) -> None:
        """Call `callback(session_id, epoch, reason)` when this node may no longer act for a session.

        By then `owns` already returns False. Use the callback to stop the session's traffic and drop its state.

        The reasons are those of a handle, and two more. LATE_COMMIT stands for a session that was bound after its
        caller had given up. GIVEN_UP means that a call that detaches or ends the session was canceled, or that it was
        bound here while it was leaving.

        It runs on the loop that started the node. If a task on that loop is waiting for a binding, it gets its result
        first, and the callback reports the loss afterwards. After a stall of the node's event loop, the callback may be
        called twice for one session.

        Like every callback, it can be an `async def`, which runs as a task. A stopping node announces that it has left
        only after these tasks have finished, and waits 1.5 s for them. After that, the others must wait until its lease
        has expired. No move waits for this callback, so it can run after the next owner has bound the session.
        """
        self._runtime.dispatcher.on_fenced.append(checked(callback, "on_fenced", "session_id", "epoch", "reason"))

    def on_assigned(self, callback: AssignedCallback) -> None:
        """Call `callback(session)` when a session is waiting for your program on this node.

        If the session is FROZEN, another node has moved it here, and you should resume it before `freeze_by_ms`. If
        `attach` requested the move, you are notified after that call has finished, so the session is usually ATTACHED
        by then.

        If this node has taken the session over from a lost owner, it is ATTACHED with its previous binding, and this
        node acts for it. If it had no binding, it is RECOVERING and waits for its client.

        When the node regains its lease, you are notified of all sessions that are still here. A session that
        `on_fenced` reported as lost is ATTACHED, and this node acts for it again under the same epoch. The same applies
        to a session whose move failed.

        If you use `on_release`, you are also notified of a RECOVERING session that lost its binding even though its
        client did not disconnect. Reattach such a session.

        Without this callback, the node resumes a FROZEN session itself as soon as the session has to move again.
        """
        self._runtime.dispatcher.on_assigned.append(checked(callback, "on_assigned", "session"))

    def on_release(self, callback: ReleaseCallback) -> None:
        """Call `callback(session)`, and await what it returns, before this node gives a session up.

        This happens when the session moves to another node, when it is detached or ended here, and when this node
        stops. By then `owns` already returns False, and no other node can act for the session until the callback has
        finished. If the callback raises or takes longer than three seconds, the session stays on this node. If your
        program cancels the task of an async callback, that callback runs once more in the time that is left.

        The callback may call `set_value` and `renew` for the session, and the move then uses the new version. Other
        operations on that session are rejected with SESSION_FROZEN.
        """
        self._runtime.dispatcher.on_release.append(checked(callback, "on_release", "session"))

    def on_node_gone(self, callback: NodeCallback) -> None:
        """Call `callback(node_id)` when another node has left or its lease has expired, so that it acts for no session.

        At startup, the callback is also called for nodes that are already gone.
        """
        self._runtime.dispatcher.on_node_gone.append(checked(callback, "on_node_gone", "node_id"))

    def on_node_back(self, callback: NodeCallback) -> None:
        """Call `callback(node_id)` when a node that was gone holds a lease again."""
        self._runtime.dispatcher.on_node_back.append(checked(callback, "on_node_back", "node_id"))

    def on_late_commit(self, callback: LateCommitCallback | None) -> None:
        """Call `callback(op_id, session)` when a session was bound after its caller had timed out or been cancelled.

        If the callback returns True, the node acts for the session after all. Otherwise the node detaches it. An `async
        def` has three seconds to decide, and the node does not act for the session in the meantime.
        """
        if callback is not None:
            checked(callback, "on_late_commit", "op_id", "session")
        self._runtime.dispatcher.on_late_commit = callback

    def on_table_changed(self, callback: TableCallback) -> None:
        """Call `callback(table)` with the latest table when this node has caught up, and after each change."""
        self._runtime.dispatcher.on_table_changed.append(checked(callback, "on_table_changed", "table"))


def _import_server() -> type[AdminServer]:
    """Import the HTTP API. That can take seconds, so it must happen before the watchdog starts.

    This is the only import from a higher layer. It is deferred because the API imports `Node`.
    """
    from raftstore.node.http.server import AdminServer

    return AdminServer


def _from_file(cluster_map: ClusterMap) -> tuple[object, ...]:
    """Return the part of a sticky node's cluster map that no request may change."""
    return cluster_map.cluster_id, cluster_map.members, plain_settings(cluster_map)
