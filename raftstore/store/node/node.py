"""`Node`, the class that an application embeds.

`Node` is the part that callers see. It checks what they ask, passes it to the node's own event loop, and waits for the
answer. `Runtime` does the work there.
"""

from __future__ import annotations

import asyncio
import copy
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self, TypeVar

from uvloop import new_event_loop

from raftstore import ops
from raftstore.compat import node as compat
from raftstore.config import ClusterConfig
from raftstore.errors import InvalidArgument, Rejected, Unavailable
from raftstore.members import ClusterMap, plain_settings
from raftstore.routing import Placement
from raftstore.session_ops import CONSISTENCY, PROMISE_MS, PROMISED_FOR, SessionOps
from raftstore.status import DrainProgress, Explanation, FailoverResult, GatewayStatus, Outcome, Ownership, Status
from raftstore.store.audit.lines import Line
from raftstore.store.converted import is_converted
from raftstore.store.core.proposals import Answer, Request, Requests, Ticket
from raftstore.store.node import cluster_changes, releases, status
from raftstore.store.node.attach import Attachment, AttachOptions
from raftstore.store.node.attached_gateway import of_gateway
from raftstore.store.node.backup import Backup
from raftstore.store.node.bridge import INBOX_MAX, Bridge
from raftstore.store.node.callbacks import checked
from raftstore.store.node.dispatch import (
    AssignedCallback,
    FencedCallback,
    LateCommitCallback,
    NodeCallback,
    ReleaseCallback,
    TableCallback,
)
from raftstore.store.node.environment import PRODUCTION, Environment
from raftstore.store.node.migration import migrate
from raftstore.store.node.runtime import Runtime
from raftstore.store.node.successors import placement_of, successors
from raftstore.store.ownership import to_session
from raftstore.store.ownership.gateway_reports import check_names
from raftstore.store.table_limits import operation_for
from raftstore.store.transport.tls import TlsContexts, TlsFiles
from raftstore.system.clock import Clock, SystemClock
from raftstore.system.log_queue import LOG_QUEUE
from raftstore.system.platform import require_node_platform
from raftstore.system.threads import loop_has_ended
from raftstore.types import Binding, OpId, Reason, Session, SessionState, Table

if TYPE_CHECKING:
    from raftstore.store.admin.server import AdminServer

T = TypeVar("T")
START_TIMEOUT_MS = 30_000
ASKED_BY = ops.Word("asked_by")
STOPPED_BEFORE_ANSWER = Answer(False, Reason.NODE_STOPPING)  # what a caller gets if the node's loop ends first


class Node(SessionOps):
    """One node of the cluster, inside your program. For example::

        async with Node(ClusterConfig.load("cluster.conf"), "vpn-1") as node:
            session = await node.create("alice")

    The node runs on an event loop in a thread of its own. You may await its methods on any loop. Use `BlockingNode` in
    a program with threads. The node shares the GIL with your program, so a call that holds the GIL for long, such as
    `json.loads` of a large text, stalls the node and can fence its sessions.

    With `insecure` the nodes talk to each other without TLS, which works on loopback addresses only. With
    `own_thread=False` the node runs on the loop that starts it. Choose that only if nothing else runs there.

    With `api` the node serves the HTTP API of `cluster.conf`, so that `raftstore status` and all other commands work.

    With `wait_for_address` the node starts although its machine does not have the node's address yet, as after a power
    cut. It logs that, and listens as soon as the address is there.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_id: str,
        *,
        insecure: bool = False,
        own_thread: bool = True,
        api: bool = False,
        wait_for_address: bool = False,
        clock: Clock | None = None,
        environment: Environment = PRODUCTION,
        surroundings: Environment | None = None,  # deprecated
    ) -> None:
        require_node_platform()
        config.node(node_id)  # This raises ConfigError if cluster.conf has no such node.
        compat.log_deprecated_keys(config)
        environment = compat.environment_of(environment, surroundings)
        if wait_for_address:
            environment = replace(environment, links=partial(environment.links, wait_for_address=True))
        self.config = config
        self.node_id = node_id
        self._own_thread = own_thread
        self._server_class = _import_server() if api else None
        self._wait_for_address = wait_for_address
        self._server: AdminServer | None = None
        self._runtime = Runtime(config, node_id, insecure, clock or SystemClock(), environment)
        self._requests = self._runtime.requests
        self._bridge: Bridge  # since the start

    # --- life --------------------------------------------------------------------------------------------------
    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.stop()

    async def start(self, *, wait_ms: int | None = START_TIMEOUT_MS) -> None:
        """Start the node, and return when it has caught up with the cluster and holds its lease.

        If that takes longer than `wait_ms` milliseconds, the node stops again, and Unavailable says why. Within that
        time it waits for a data directory that another process still holds. With None it waits for neither. It raises
        StorageError, TransportError or ConfigError if the node cannot start at all, for example under gevent.
        """
        runtime = self._runtime
        caller_loop = asyncio.get_running_loop()
        if runtime.dispatcher.loop is not None:
            raise Unavailable(Reason.NODE_STOPPING, f"{self.node_id} was started before, so make a new Node")
        until_ns = runtime.clock.now_ns() + (wait_ms or 0) * 1_000_000
        try:
            if runtime.environment.queues_log:
                LOG_QUEUE.open(runtime, runs_here=not self._own_thread)
            loop, thread = (new_event_loop(), f"raftstore-{self.node_id}") if self._own_thread else (caller_loop, None)
            self._bridge = Bridge(loop, thread, runtime.end_of_inputs)
            runtime.answers_ready = self._bridge.send_answers
            runtime.dispatcher.loop = caller_loop
            await self._bridge.run(runtime.open(until_ns))
            if self._server_class is not None:
                await self._bridge.run(self._serve_api(self._server_class))
            if wait_ms is not None:
                await self.wait_ready(max(0, (until_ns - runtime.clock.now_ns()) // 1_000_000))
        except BaseException:
            await self.stop()
            raise

    async def stop(self, *, drain: bool = False) -> None:
        """Shut the node down gracefully, so that other nodes can take its sessions over at once.

        With `drain` it moves its sessions to them first. It also works in `atexit`, because it starts no thread.
        """
        runtime = self._runtime
        if runtime.is_forked:
            return
        if runtime.dispatcher.loop is not None and not self._bridge.has_ended:
            with suppress(Unavailable):  # The node's loop has ended meanwhile, for example by another stop.
                await self._bridge.run(runtime.stop(drain=drain, may_say_goodbye=runtime.gateway.may_say_goodbye))
            await self._bridge.close()
        await LOG_QUEUE.close(runtime)

    async def _serve_api(self, server_class: type[AdminServer]) -> None:
        self._server = server_class(self, wait_for_address=self._wait_for_address)
        self._runtime.stop_api = self._server.stop
        await self._server.start()

    def asked_by(self, name: str) -> Self:
        """Return this running node for somebody else, whom the audit trail will name beside each change.

        For example, ``await node.asked_by("alice").drain()``. Without this the trail names the node only.
        """
        ASKED_BY.validate(name)
        same = copy.copy(self)
        same._requests = Requests(self.config, self._runtime.current_map, name)
        return same

    def _for_upkeep(self) -> Self:
        """Return this running node for its gateway, whose operations it takes even while it is overloaded."""
        same = copy.copy(self)
        same._requests = self._requests.for_upkeep()
        return same

    async def wait_ready(self, wait_ms: int) -> None:
        """Return when this node can serve. After `wait_ms` milliseconds raise Unavailable, which says why it cannot."""
        await self._bridge.run(self._opened().wait_ready(wait_ms))

    async def wait_failed(self) -> str:
        """Return when the node has stopped serving for good, and say why. Until then this method waits.

        Raises Unavailable if somebody stops the node first.
        """
        return await self._bridge.run(self._opened().wait_failed())

    def _opened(self) -> Runtime:
        runtime = self._runtime
        if not runtime.is_open:
            raise self.not_running()
        if self._bridge.has_ended:
            raise loop_has_ended()
        if self._bridge.inbox.is_full:
            problem = f"{INBOX_MAX} requests wait already, because the node's event loop stands still"
            raise Unavailable(Reason.OVERLOADED, problem)
        return runtime

    def not_running(self) -> Unavailable:
        """The error for a call while the node does not run in this process."""
        if self._runtime.is_forked:
            detail = "runs in the parent process, from which this one was forked; ask it there"
        else:
            detail = "is not running; start it first"
        return Unavailable(Reason.NODE_STOPPING, f"{self.node_id} {detail}")

    def _call(self, function: Callable[[Runtime], T]) -> T:
        """Call a quick function of the running node on its own thread, and return the result."""
        runtime = self._opened()
        return self._bridge.call(lambda: function(runtime))

    @property
    def certificates(self) -> TlsContexts:
        """The certificates with which this node proves who it is. They are read again when they have changed."""
        links = self._opened().links
        me = self.config.node(self.node_id)
        if links.certificates is None:
            files = TlsFiles(self.config.ca_path, me.cert, me.key)
            links.certificates = TlsContexts(files, self.config.cluster, me.id, links.revoked_in_cluster)
        return links.certificates

    @property
    def is_converted(self) -> bool:
        """Whether the cluster descends from data format 1. Then a certificate without a role is an operator's."""
        return self._runtime.is_open and is_converted(self._runtime.core.raft.cluster_id)

    # --- operations: SessionOps has their methods ----------------------------------------------------------------
    def _do(self, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int | None) -> Awaitable[Session]:
        if op in ops.CREATES:
            chosen_id, *others = fields
            fields = (self._runtime.id_of_new_session(chosen_id, self._runtime.environment.entropy), *others)
        request = self._requests.make(op, fields, timeout_ms)
        runtime = self._opened()
        if op is not ops.attach and releases.is_inside_release(runtime, request.session_id):
            if op not in releases.WRITES:  # It would wait for the callback that asks, or void the release.
                detail = "on_release is running for it, and may only call set_value and renew"
                raise Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=request.session_id)
            request.is_in_release = True
        if op is ops.migrate:  # It takes several operations.
            session_id, version, to = fields[:3]
            steps = migrate(runtime, self._requests, session_id, version, to, "MIGRATION", timeout_ms)
            return self._bridge.run(steps)
        if op is ops.attach:
            session_id, binding, nonce, *options = request.fields
            timeout = self.config.timing.op_timeout_ms if timeout_ms is None else timeout_ms
            return Attachment(self, session_id, Binding(*binding), nonce, AttachOptions(*options)).run(timeout)
        if request.gives_up and (runtime.dispatcher.on_release or runtime.bindings.is_used or request.asked_by):
            return self._give_up(runtime, request)  # The program must hear of it.
        if request.gives_up and runtime.promises.would_break(request):
            return self._give_up(runtime, request)
        return self._propose(runtime, request)

    async def _give_up(self, runtime: Runtime, request: Request) -> Session:
        return to_session((await self._bridge.run(runtime.give_up(request))).record)

    async def _propose(self, runtime: Runtime, request: Request) -> Any:
        """Propose an operation to the cluster. When it is committed, return its session, or None if it has none."""
        refusal = runtime.core.known_refusal
        if refusal is not None:
            # Without a majority all callers try again and again. The answer is known, so it is given here, and the
            # attempts do not fill the node's event loop. The pause keeps them from filling the caller's loop too.
            runtime.count_refusal(refusal[0])
            await asyncio.sleep(0)
            raise Unavailable(*refusal)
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
    def owns(self, session_id: str, epoch: int | None = None) -> bool:
        """Whether this node may act for the session right now. With `epoch`, also whether it does so under that epoch.

        Ask before each packet. The answer comes from memory, and any thread may ask. It is true only if this process
        has bound the session, has told its caller so, and holds its lease.

        Your program may be paused between the answer and the act. So give the epoch to whoever receives the node's
        actions, as a fencing token.
        """
        runtime = self._runtime
        return runtime.is_open and runtime.owned.owns(session_id, epoch)

    def owned_epoch(self, session_id: str) -> int | None:
        """The epoch under which this node may act for the session right now, or None if it may not."""
        runtime = self._runtime
        return runtime.owned.epoch(session_id) if runtime.is_open else None

    async def promise(self, session_id: str, epoch: int | None = None, *, for_ms: int = PROMISE_MS) -> Ownership:
        """Answer as `owns` does, and keep other nodes from acting for the session for the answer's `valid_ms`.

        This is for a data path in another process. It counts that time from before it has asked. The node waits for so
        long before it moves or ends the session, and before it leaves the cluster. `for_ms` is the most that you want.
        """
        ops.SESSION_ID.validate(session_id)
        PROMISED_FOR.validate(for_ms)
        runtime = self._runtime
        if not runtime.is_open:
            return {"owns": False, "epoch": None, "valid_ms": 0}
        return await self._bridge.run(runtime.promises.make(session_id, epoch, for_ms))

    @property
    def lease_until_ns(self) -> int:
        """The time on CLOCK_BOOTTIME from which on this node may not act for any session. It is 0 without a lease.

        It advances with each renewal, about ten times a second with the shortest lease, so keep polling it. Give it to
        whatever carries packets without asking `owns`, so that this ends even if your program hangs or is killed. Any
        thread may read it.
        """
        runtime = self._runtime
        return runtime.owned.lease_until_ns if runtime.is_open else 0

    def preferred_owner(self, session_id: str) -> str | None:
        """The node that the id names. For any other id it is the node where the session had better begin.

        With strategy "shared" this is only advice, and `get` says who owns the session now. Any thread may ask.
        """
        ops.SESSION_ID.validate(session_id)
        if self.config.is_sticky and (named := self._runtime.sticky_node(session_id)):
            return named
        now = None if self.config.is_sticky else self._runtime.current_map()
        weights = self.config.weights if now is None else now.weights
        return placement_of(tuple(weights.items())).preferred_node(session_id)

    def public_address(self, node_id: str) -> str | None:
        """Where the clients of the VPN reach that node, or None if the cluster map does not say. Any thread may ask."""
        return self._runtime.public_address(node_id)

    async def get(
        self, session_id: str, *, consistency: str = "linearizable", timeout_ms: int | None = None
    ) -> Session:
        """Read the session.

        With `consistency="linearizable"` the answer holds every change that was finished before this call. With "local"
        the node answers from its own copy, which may be old, and needs no other node. If there is no such session, it
        raises Rejected with the reason SESSION_NOT_FOUND.
        """
        ops.SESSION_ID.validate(session_id)
        self._requests.timeout_ms.validate(timeout_ms)
        if elsewhere := self._runtime.why_elsewhere(session_id):
            raise elsewhere
        runtime = await self._ready_to_read(consistency, timeout_ms)
        return status.peek_session(runtime, session_id) or await self._bridge.run(
            status.get_session(runtime, session_id)
        )

    async def _ready_to_read(self, consistency: str, timeout_ms: int | None = None) -> Runtime:
        """Return the runtime when its copy holds all that was finished before this call.

        With `consistency="local"` return it at once.
        """
        CONSISTENCY.validate(consistency)
        runtime = self._opened()
        if consistency == "linearizable" and not runtime.core.may_read_now():
            has_ended = Unavailable(Reason.NODE_STOPPING, f"{self.node_id} has stopped")
            problem = await self._bridge.ask(lambda deliver: runtime.read(timeout_ms, deliver), has_ended)
            if problem is not None:
                raise problem
        return runtime

    async def snapshot(self, *, consistency: str = "linearizable") -> AsyncGenerator[bytes, None]:
        """Iterate over the bytes of a file that holds the state of the whole cluster, as a backup.

        `consistency` means the same as for `get`. `raftstore snapshot restore` makes a new cluster from the file. Read
        it to its end soon, because until then the node needs more memory for each session that changes.

        Without a majority, "local" also has the entries of the node's log that it does not know to be committed.
        """
        runtime = await self._ready_to_read(consistency)
        backup = self._bridge.call(lambda: Backup(runtime, is_local=consistency == "local"))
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
    ) -> list[Session]:
        """A page of sessions from this node's own copy, in the order of their ids.

        It has at most `limit` sessions, 1 to 1000. For the next page, give the last id as `after`. A page with fewer
        sessions is the last one. `owner` and `state` select sessions. Unavailable with the reason OVERLOADED means that
        too many callers list sessions at the same time.
        """
        return await self._bridge.run(self._opened().listings.page(owner, state, limit, after))

    def status(self) -> Status:
        """What this node knows about itself and the cluster, as plain JSON types."""
        why_not_serving = self._runtime.gateway.why_not_serving()
        of_node = self._call(lambda runtime: status.node_status(runtime, why_not_serving))
        return {**of_node, **self._runtime.gateway.status()}

    def explain(self, session_id: str) -> Explanation:
        """Who owns the session, since when, and why a reattach at this node would be refused, as plain JSON types."""
        return self._call(lambda runtime: status.explain(runtime, session_id))

    def outcome(self, op_id: OpId) -> Outcome | None:
        """What became of an operation after OutcomeUnknown. `outcome` in the answer is "unknown" until that is decided.

        Ask the node that was asked for the operation, because others do not know it and return None. A node forgets
        outcomes when it is restarted.
        """
        return self._call(lambda runtime: status.outcome(runtime, op_id))

    def ready(self) -> list[tuple[str, bool, str]]:
        """Whether this node can serve now: for each check its name, its result and a detail."""
        why_not_serving = self._runtime.gateway.why_not_serving()
        return self._call(lambda runtime: status.ready(runtime, why_not_serving))

    def alive(self) -> list[tuple[str, bool, str]]:
        """Whether this process works at all, whatever the cluster does. The form is that of `ready`."""
        return self._call(status.alive)

    async def events(self, after: int = 0) -> AsyncIterator[Line]:
        """Yield the audit events after number `after`, and wait for new ones. Raises Unavailable after a stop."""
        while True:
            runtime = self._opened()
            batch = await self._bridge.run(runtime.events_stream.next(after, runtime.core.replica, runtime.audit))
            for event in batch:
                after = event["number"]
                yield event

    def audit_end(self) -> int:
        """The number of the newest audit event at this node."""
        return self._opened().audit_end

    # --- the table ---------------------------------------------------------------------------------------------------
    def table(self) -> Table:
        """Return the table that all nodes share, as this node knows it. Ask as often as you like, from any thread."""
        return self._opened().machine.table

    async def read_table(self, *, consistency: str = "linearizable") -> Table:
        """Read the table. `consistency` means the same as for `get`."""
        return (await self._ready_to_read(consistency)).machine.table

    async def change_table(self, expected_version: int, changes: Mapping[str, bytes | None]) -> int:
        """Give these names new values, all at once, and return the new version of the table. None removes a name.

        Name the version of the table on which you have based the change. If somebody else was faster, you get Rejected
        with the reason VERSION_MISMATCH. Then read the table and decide again. The sticky strategy has no table.

        Names that begin with "gateway/" are reserved, because gateways report about themselves there.
        """
        pairs = list(changes.items())
        request = self._requests.make(operation_for(pairs, self._runtime.current_map()), (expected_version, pairs))
        runtime = self._opened()
        check_names(runtime.machine, changes)
        await self._propose(runtime, request)
        return expected_version + 1

    # --- steering ----------------------------------------------------------------------------------------------------
    async def drain(self, *, end_in_ms: int | None = None, force: bool = False) -> DrainProgress:
        """Take no new sessions and move all to the other nodes. Returns how many moved and failed.

        A working gateway raises Unavailable (CHANGE_REFUSED) if no other one can serve its clients, unless you `force`
        it. If that comes about during the drain, the remaining sessions stay, and the drain takes itself back.

        With strategy "sticky" sessions cannot move. The node prolongs none, so they end with the time to live that they
        have, or all at once after `end_in_ms` milliseconds. Returns at once: how many remain, and in how many
        milliseconds the node is empty at the latest (`status` shows both). `undrain` or a restart ends the draining.
        """
        ops.Number("end_in_ms", optional=True).validate(end_in_ms)
        ops.Flag("force").validate(force)
        return await self._bridge.run(self._opened().drain.run(self._requests, end_in_ms, force=force))

    async def undrain(self) -> None:
        """Take a drain back, so that the node takes sessions again. Those that have moved stay where they are.

        A drain that is under way ends first, and counts the sessions that stay as failed. A sticky node prolongs its
        sessions again. Raises Unavailable below protocol level 3 (CHANGE_REFUSED), and if the node is stopping.
        """
        await self._bridge.run(self._opened().drain.undo(self._requests))

    async def failover_all(self, owner: str) -> FailoverResult:
        """Take over all sessions of a node that is gone, and spread them over the living nodes by their weights.

        Returns how many each node has taken, how many were refused, and the last problem. With `takeover = "auto"` the
        nodes do this by themselves. Raises Rejected with OWNER_STILL_LIVE until the lease of `owner` has ended.

        This is the operator's order that a gateway without a gate needs. So call it for such a gateway only when you
        know that its VPN has stopped.
        """
        return await self._bridge.run(self._opened().takeovers.order(owner, self._requests.asked_by))

    async def bootstrap(self) -> ClusterMap:
        """Bootstrap the cluster, once in its life, when all nodes of `cluster.conf` run on empty data directories.

        Any node can be asked. Returns the cluster map. A second call changes nothing.
        """
        return await self._bridge.run(cluster_changes.bootstrap(self._opened().core, self._asked_by()))

    def _asked_by(self) -> str:
        return self._requests.asked_by or f"node:{self.node_id}"

    def cluster_map(self) -> ClusterMap | None:
        """Return who belongs to the cluster and the shared settings, as this node has applied them.

        The answer is None before the bootstrap.
        """
        return self._opened().machine.cluster_map

    async def change_map(self, wanted: ClusterMap) -> ClusterMap:
        """Bring a changed cluster map into force. Make it with the methods of the present one, such as `with_member`.

        Raises Unavailable with CHANGE_REFUSED if the change is not allowed now, or if somebody else was faster.
        """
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
        """Hand leadership of the cluster to node `to`, or to the best candidate. Returns the id of the new leader."""
        if self.config.is_sticky:
            raise InvalidArgument("strategy", "is sticky, and there each node decides alone, so it leads itself")
        if to is not None:
            self._requests.check_node(to)
        return await self._bridge.run(cluster_changes.transfer_leadership(self._opened().core, to))

    def successors(self, *, well_for_ms: int | None = None) -> Placement:
        """Which nodes would get the sessions of a lost one now. All nodes find the same, unless one lags behind.

        With `well_for_ms` these are the other gateways that have been healthy for so long, and there may be none.
        """
        without = "" if well_for_ms is None else self.node_id
        return self._call(lambda runtime: successors(runtime, without, well_for_ms))

    def isolate(self, peers: set[str]) -> None:
        """Cut this node off from these peers, until you call the method again without them. For tests."""
        self._call(lambda runtime: runtime.links.isolate(peers))

    # --- callbacks ---------------------------------------------------------------------------------------------------
    def on_fenced(self, callback: FencedCallback) -> None:
        """Call `callback(session_id, epoch, reason)` when this node may no longer act for a session.

        `owns` is false already. The callback runs on the loop that started the node. A task there that waits for a
        binding hears of the binding first, and then the callback says that it is over. If the node's event loop has
        stood still, the callback may come twice for one session.

        Like every callback, it may be an `async def`, which runs as a task. A node that stops says goodbye only when
        these tasks have ended.
        """
        self._runtime.dispatcher.on_fenced.append(checked(callback))

    def on_assigned(self, callback: AssignedCallback) -> None:
        """Call `callback(session)` when a session waits here for your program.

        If it is FROZEN, another node has moved it here. Resume it before `freeze_by_ms`. If `attach` has asked for the
        move, you hear of the session when that call has ended, and so usually as ATTACHED.

        If its owner is gone and this node has taken it over, it is ATTACHED with the binding that it had, and this node
        acts for it. If it had none, it is RECOVERING and waits for its client.

        When a lease comes back, you hear of all sessions that are still here. One that `on_fenced` has taken away is
        ATTACHED, and this node acts for it again, under the same epoch. So is one whose move has failed.

        With `on_release` you also hear of a session that is RECOVERING because it has lost its binding, but not by its
        client. So reattach it.

        Without this callback, the node resumes a FROZEN session itself as soon as that has to move on.
        """
        self._runtime.dispatcher.on_assigned.append(checked(callback))

    def on_release(self, callback: ReleaseCallback) -> None:
        """Call `callback(session)`, and await what it returns, before this node gives a session up.

        That is so when the session moves to another node, is detached or ended here, or when this node stops. `owns` is
        false already. Nobody else can act for the session before the callback has ended. If it raises an error or takes
        longer than three seconds, the session stays with this node.

        The callback may call `set_value` and `renew` for the session, and the move then follows the new version. Other
        operations on that session are refused with SESSION_FROZEN.
        """
        self._runtime.dispatcher.on_release.append(checked(callback))

    def on_node_gone(self, callback: NodeCallback) -> None:
        """Call `callback(node_id)` when another node has left or its lease has ended, so that it acts for no session.

        At its start this node also tells which nodes are gone already.
        """
        self._runtime.dispatcher.on_node_gone.append(checked(callback))

    def on_node_back(self, callback: NodeCallback) -> None:
        """Call `callback(node_id)` when a node that was gone holds a lease again."""
        self._runtime.dispatcher.on_node_back.append(checked(callback))

    def on_late_commit(self, callback: LateCommitCallback | None) -> None:
        """Call `callback(op_id, session)` when a session was bound after its caller had given up.

        If the callback returns True, the node acts for the session after all. Otherwise the node detaches it. An
        `async def` has three seconds for its answer, and the node does not act for the session in the meantime.
        """
        self._runtime.dispatcher.on_late_commit = None if callback is None else checked(callback)

    def on_table_changed(self, callback: TableCallback) -> None:
        """Call `callback(table)` with the newest table when this node has caught up, and after each change."""
        self._runtime.dispatcher.on_table_changed.append(checked(callback))

    # --- the gateway in this process ---------------------------------------------------------------------------------
    # Gateways set these through `raftstore/store/gateway_api.py`. Programs of earlier releases may read and set them.
    more_status: Callable[[], GatewayStatus] = of_gateway("status")
    why_not_serving: Callable[[], str | None] = of_gateway("why_not_serving")
    may_say_goodbye: bool = of_gateway("may_say_goodbye")

    # --- deprecated --------------------------------------------------------------------------------------------------
    mapping = compat.mapping
    change_mapping = compat.change_mapping


def _import_server() -> type[AdminServer]:
    """Import the HTTP API. That can take seconds, so it must happen before the node's event loop is watched.

    This is the only import of an upper layer. It stands here because the API imports `Node`, and few programs need it.
    """
    from raftstore.store.admin.server import AdminServer

    return AdminServer


def _from_file(cluster_map: ClusterMap) -> tuple[object, ...]:
    """Return the part of a sticky node's cluster map that no request may change."""
    return cluster_map.cluster_id, cluster_map.members, plain_settings(cluster_map)
