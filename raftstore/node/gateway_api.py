"""The only interface between a node and the gateway in its process.

`raftstore/gateway/` and `raftstore/wireguard/` import nothing else from the store, and use none of its private names.
They may call the public methods of `Node`. Everything else goes through `GatewayApi`:

| a gateway | using |
|---|---|
| attaches itself, and configures the node | `attach`, `steer`, `withhold_lease` and others |
| reads leases, owners and the node's condition | `leases`, `not_held`, `owner_of`, `why_drained` and others |
| compares itself with other gateways | `fitter_others`, `equal_others`, `reports_of_others` and others |
| changes sessions | `priority_node`, `fetch`, `drain_before_stop`, and the function `take_up` |
| reports its state to the other nodes | `report` |

The node stores these settings in one `AttachedGateway`. Nothing here allows a node to act for a session. Only
operations that the cluster has committed can do that.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, KeysView
from contextlib import AbstractContextManager
from functools import partial
from typing import NamedTuple

from raftstore.core.lease import LEASE_LAPSED, LoggedLease
from raftstore.core.peer_exchange import HAND_OVERS_MAX
from raftstore.errors import InvalidArgument, RaftstoreError, Unavailable
from raftstore.host.dispatch import RELEASE_MAX_S
from raftstore.node.calls.attach import Attachment
from raftstore.node.moves.successors import fittest, owner_of
from raftstore.node.node import Node
from raftstore.node.requests.scans import living_sessions
from raftstore.node.runtime import Runtime
from raftstore.node.serving.attached_gateway import Steering
from raftstore.node.serving.departures import Act, Cause
from raftstore.ownership.frozen_map import with_changes
from raftstore.ownership.gateway_reports import GATEWAYS, Fitness, GatewayReport, entries_without_gate
from raftstore.ownership.records import ATTACHED, may_act_ms, to_session
from raftstore.protocol import ops
from raftstore.protocol.table_limits import greatest_change
from raftstore.routing import Placement
from raftstore.status import GatewayStatus
from raftstore.types import Binding, Session

__all__ = [
    "GATEWAYS",
    "HAND_OVERS_MAX",
    "LEASE_LAPSED",
    "RELEASE_MAX_S",
    "DataPathInfo",
    "Fitness",
    "GatewayApi",
    "GatewayReport",
    "Lease",
    "Leases",
    "LoggedLease",
    "Node",
    "Reporter",
    "Steering",
    "check_node",
    "entries_without_gate",
    "take_up",
    "with_changes",
]

HEALTHY_FOR_MS = 10_000  # A gateway receives another one's clients only after its fitness has been stable this long.
REPORT_TRIES = 5  # how many times a gateway tries to publish its report before it moves on
# The pauses between attempts to resume a session that was moved here. Together they outlast an election. After that a
# `Gateway` keeps retrying once a second. Otherwise the session is unfrozen at `freeze_by_ms`.
RESUME_PAUSES_S = (0.01, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64)


class Lease(NamedTuple):
    """The lease of one node, as this replica knows it."""

    is_live: bool  # whether its current process holds the lease
    has_left: bool  # whether it has shut down gracefully
    may_act_ms: int  # how long it may still act, including its previous processes


class Leases(NamedTuple):
    """The leases at one moment. Safety decisions use these, never the status, which is meant for people."""

    cluster_time_ms: int
    by_node: dict[str, Lease]


class DataPathInfo(NamedTuple):
    """The fields of a `GatewayReport` that only the data paths of other gateways read."""

    addresses: str = ""
    terms: str = ""
    probes: str = ""


NO_PEER_INFO = DataPathInfo()


def check_node(node: object) -> None:
    """Raise InvalidArgument unless a gateway can use this as its node. A stand-in in a program's tests passes."""
    if not hasattr(node, "_runtime"):
        raise InvalidArgument("node", f"must be a Node, not {type(node).__name__}")


class GatewayApi:
    """A node as its gateway sees it. Methods that read cluster state raise Unavailable if the node is not running."""

    def __init__(self, node: Node) -> None:
        check_node(node)
        self.node = node
        self.report = Reporter(node)
        self._runtime = node._runtime

    # --- configuring the node -----------------------------------------------------------------------------------------
    def attach(self, *, status: Callable[[], GatewayStatus], why_not_serving: Callable[[], str | None]) -> None:
        """Become the node's gateway, or raise InvalidArgument if it has one. The node's status calls both functions.

        From now on the node does not announce that it is leaving until `allow_leave` is called. Packets may already
        be flowing, because a previous process may have left its data path behind.
        """
        gateway = self._runtime.gateway
        # Two would share the gate, and one could open it while the other is stopping.
        if not gateway.may_announce_leave:
            raise InvalidArgument("node", "already has a gateway; use one gateway for all clients")
        self._runtime.application.admit("gateway")
        gateway.may_announce_leave = False
        gateway.status = status
        gateway.why_not_serving = why_not_serving

    def allow_leave(self) -> None:
        """Declare that forwarding has stopped for good, so that others can take over as soon as the node stops."""
        self._runtime.gateway.may_announce_leave = True

    def withhold_lease(self, why: str | None) -> None:
        """Stop the node from requesting a lease, and give callers this reason. It keeps voting. None undoes this."""
        self.node._call(lambda runtime: runtime.core.lease.withhold(why))

    def declare_no_gate(self, *, lacks_gate: bool = True) -> None:
        """Declare whether the gateway lacks a gate.

        If so, `Node.attach` admits clients only while the others know it.
        """
        self._runtime.gateway.lacks_gate = lacks_gate

    def declare_clients(self, prefix: Callable[[], str]) -> None:
        """Declare that the gateway keeps a session for each table entry with this prefix, so that `end` refuses it."""
        self._runtime.gateway.client_prefix = prefix

    def steer(self, steering: Steering) -> None:
        """Describe where the network delivers the clients' packets."""
        self._runtime.gateway.steering = steering

    def send_logins_on(self, why: Callable[[], str | None]) -> None:
        """Make `Node.attach` refuse while `why` returns a reason. Otherwise a low disk no longer refuses it."""
        self._runtime.gateway.why_sending_on = why

    def check_logins(self, check: Callable[[str, Binding, str], Awaitable[None]]) -> None:
        """Let `check` reject each `attach` of the HTTP API, which must run on the gateway's loop.

        It gets the session id, the binding, and the connect script's description of the login.
        """
        self._runtime.gateway.check_login = check

    def limit_releases(self, at_once: int) -> None:
        """Limit how many sessions the node releases concurrently. Call this before the node starts."""
        self._runtime.releaser.limit(at_once)

    def on_lease(self, callback: Callable[[], object]) -> None:
        """Call `callback` on the gateway's loop whenever the node's lease is extended."""
        self._runtime.dispatcher.on_lease = callback

    def on_bound(self, callback: Callable[[Session], object]) -> None:
        """Call `callback` on the gateway's loop with each session that the running node starts to act for.

        It comes before any release or loss of that binding.
        """
        runtime = self._runtime

        def notify(session_id: str) -> None:
            runtime.dispatcher.post(partial(callback, to_session(runtime.machine.sessions[session_id])))

        runtime.owned.before_grant = notify

    def on_refused(self, callback: Callable[[str, Binding], None]) -> None:
        """Call `callback` on the gateway's loop with the id and the binding of each `attach` that fails here."""
        post = self._runtime.dispatcher.post
        self._runtime.gateway.on_refused = lambda session_id, binding: post(partial(callback, session_id, binding))

    async def wait_for_notifications(self) -> None:
        """Wait until the gateway has been notified of everything that the node has applied."""
        self.node._call(lambda runtime: None)  # The node responds between log entries, so it has posted all of that.
        await self._runtime.dispatcher.delivered()

    # --- leases -------------------------------------------------------------------------------------------------------
    def now_ns(self) -> int:
        """Return the time on the clock that the node measures its lease with."""
        return self._runtime.clock.now_ns()

    def leases(self) -> Leases:
        """Return the leases of all nodes known to the cluster."""
        return self.node._call(_read_leases)

    def logged_lease(self) -> LoggedLease:
        """Return this node's latest logged lease. The node has applied everything that precedes it in the log."""
        return self._runtime.core.lease.logged if self._runtime.is_open else LoggedLease()

    def until_ns_within(self, logged: LoggedLease) -> int:
        """Return the time until which this node may act under that logged lease and its current short lease, or 0."""
        return self._runtime.core.lease.until_ns_within(logged) if self._runtime.is_open else 0

    def short_lease_ms(self) -> int:
        """Return how long a short lease lasts, or 0 if the cluster has none."""
        return int(self._runtime.machine.params["short_lease_ms"])

    def lease_ttl_ms(self) -> int:
        """Return how long a logged lease lasts.

        This comes from the cluster map, not cluster.conf, so a map must exist.
        """
        cluster_map = self.node.cluster_map()
        assert cluster_map is not None
        return int(dict(cluster_map.settings)["timing.lease_ttl_ms"])

    def ttl_max_ms(self) -> int:
        """Return the maximum TTL of a session. Once there is a cluster map, its value takes precedence."""
        cluster_map = self.node.cluster_map()
        if cluster_map is None:
            return self.node.config.sessions.ttl_max_ms
        return int(dict(cluster_map.settings)["sessions.ttl_max_ms"])

    def clock_drift_ppm(self) -> int:
        """Return the maximum drift of a node's clock. It is 0 without a cluster map, when no node has a lease."""
        cluster_map = self.node.cluster_map()
        return 0 if cluster_map is None else int(dict(cluster_map.settings)["timing.max_clock_drift_ppm"])

    # --- the node's list of the sessions that it has bound ------------------------------------------------------------
    def held(self) -> list[str]:
        """Return the sessions in the owned set, whether or not the lease is still valid."""
        return [session_id for session_id, _ in self._runtime.owned.held()]

    def being_given_up(self) -> list[str]:
        """Return the sessions that have left the owned set for a release, or for a proposal that is still undecided."""
        return self._runtime.owned.giving_up()

    def holds_any(self) -> bool:
        """Return whether there is a session in the owned set."""
        return len(self._runtime.owned) > 0

    def count_held(self) -> int:
        """Return how many sessions are in the owned set."""
        return len(self._runtime.owned)

    def is_taking_over(self) -> bool:
        """Return whether this node is taking over the sessions of a lost node."""
        return self._runtime.takeovers.taking > 0

    def not_held(self, session_ids: KeysView[str]) -> list[str]:
        """Return those of the sessions that are not in the owned set. As far as the node knows, it owns the others."""
        return self._runtime.owned.lacking(session_ids)

    def last_loss(self) -> object:
        """Return an object that is replaced whenever a session leaves the owned set, before a later lease counts."""
        return self._runtime.owned.last_loss

    def expiring(self, within_ms: int) -> list[str]:
        """Return the sessions in the owned set whose TTL expires within `within_ms`."""
        return self._runtime.owned.expiring(within_ms)

    # --- the cluster and the node's condition -------------------------------------------------------------------------
    def owner_of(self, session_id: str) -> str | None:
        """Return who owns a session as far as this node knows, or None if there is none or it has ended."""
        return owner_of(self._runtime, session_id)

    async def attached_here(self) -> dict[str, tuple[int, Binding | None]]:
        """Return the epoch and binding of each session that is attached here, even if it is not in the owned set."""

        async def scan() -> dict[str, tuple[int, Binding | None]]:
            ours = living_sessions(self._runtime, self.node.node_id)
            return {one.session_id: (one.epoch, to_session(one).binding) async for one in ours if one.state == ATTACHED}

        return await self.node._bridge.run(scan())

    def is_being_attached(self, session_id: str) -> bool:
        """Return whether a procedure such as `Node.attach` is working on the session here."""
        return self._runtime.session_locks.is_in_use(session_id)

    def is_being_detached(self, session_id: str) -> bool:
        """Return whether the session is being released for a `detach`, after which it stays with this node."""
        departure = self._runtime.departures.forbidding(session_id, Act.SERVE)
        return departure is not None and departure.cause is Cause.CLOSE

    def version_of(self, session_id: str) -> int | None:
        """Return the `state_version` of a session as far as this node knows, or None if there is none."""
        record = self._runtime.machine.sessions.get(session_id)
        return None if record is None else record.state_version

    def names_changed(self, previous: int, later: int) -> list[str] | None:
        """Return the names that may differ between two versions of the shared table, or None if that is unknown."""
        return self.node._call(lambda runtime: runtime.machine.table_journal.between(previous, later))

    def greatest_table_change(self) -> ops.TableChanges:
        """Return the limits for one change to the shared table."""
        return greatest_change(self.node.cluster_map())

    def is_member(self) -> bool:
        """Return whether the node belongs to a cluster. This is known before it has caught up."""
        return self._runtime.core.raft.cluster_id != ""

    def would_be_taken_over(self) -> bool:
        """Return whether this node has sessions that others would take over automatically when its lease expires."""
        owned = self._runtime.machine.tally.owned.get(self.node.node_id, 0)
        return owned > 0 and self._runtime.core.config.takeover == "auto"

    def disk_problem(self) -> str | None:
        """Describe the disk problem that makes the node refuse new sessions, if any.

        The node stops if it gets worse.
        """
        return None if self._runtime.core.why_storage_refuses() is None else "its disk is low on space, or too slow"

    def why_drained(self) -> str | None:
        """Return an explanation if the node is drained, or None."""
        record = self._runtime.machine.nodes.get(self.node.node_id)
        is_drained = record is not None and record.draining
        return "it is drained, and takes no clients until `raftstore undrain` or a restart" if is_drained else None

    # --- the other gateways -------------------------------------------------------------------------------------------
    def fitter_others(self, than: Fitness, *, own: Fitness, running: str | None = None) -> Placement:
        """Return the healthiest gateways above a rank that have checked themselves since this one reported `own`.

        With `running`, only those count whose reports name that check among their probes.
        """
        if not self.report.is_asking(own):
            return Placement({})
        asked_ms = self.report.published().ill_since_ms

        def counts(report: GatewayReport) -> bool:
            runs_check = running is None or running in report.probes.split()
            return report.fitness > than and report.checked_ms >= asked_ms and runs_check

        return self._others((), counts)

    def equal_others(self, *, without: Collection[str]) -> Placement:
        """Return the healthiest gateways that are as healthy as this one. A worse one would hand a client back."""
        least = max(self.report.published().fitness, Fitness.DOUBTFUL)
        return self._others(without, lambda report: report.fitness >= least)

    def able_others(self, *, without: Collection[str]) -> Placement:
        """Return the healthiest gateways that can start serving a client."""
        return self._others(without, lambda report: report.fitness > Fitness.UNABLE)

    def healthy_others(self) -> list[str]:
        """Return the other gateways that hold their leases, are not drained, and have been healthy for a while.

        One whose conntrack table is full is left out, because it is not worth a trial.
        """
        steady_ms = self._runtime.machine.clock_ms - HEALTHY_FOR_MS
        reports = self.reports_of_others().items()
        return sorted(n for n, report in reports if 0 < report.well_since_ms <= steady_ms and not report.is_table_full)

    def _others(self, without: Collection[str], counts: Callable[[GatewayReport], bool]) -> Placement:
        def find(runtime: Runtime) -> Placement:
            steady_ms = runtime.machine.clock_ms - HEALTHY_FOR_MS
            return fittest(runtime, (runtime.node_id, *without), lambda r: r.since_ms <= steady_ms and counts(r))

        return self.node._call(find)

    def reports_of_others(self) -> dict[str, GatewayReport]:
        """Return the reports from the current processes of the other gateways that hold a lease."""

        def read(runtime: Runtime) -> dict[str, GatewayReport]:
            machine = runtime.machine
            live = (n for n in machine.nodes if n != runtime.node_id and runtime.is_node_live(n))
            reports = {node_id: GatewayReport.read(machine.table, node_id) for node_id in live}
            return {n: report for n, report in reports.items() if report.is_from(machine.nodes[n].incarnation)}

        return self.node._call(read)

    def newest_question(self, below: Fitness) -> int:
        """Return the last time that another gateway started reporting a fault with a rank below this one, or 0."""
        cluster_map = self.node.cluster_map()
        others = () if cluster_map is None else (n for n in cluster_map.node_ids if n != self.node.node_id)
        reports = (GatewayReport.read(self.node.table(), node_id) for node_id in others)
        return max((report.ill_since_ms for report in reports if report.fitness < below), default=0)

    # --- changing sessions --------------------------------------------------------------------------------------------
    @property
    def priority_node(self) -> Node:
        """The node to use for the gateway's own operations, which it accepts even while it is overloaded."""
        return self.node._with_priority()

    async def fetch(self, session_id: str, binding: Binding) -> None:
        """Bring a session here as `Node.attach` does, even if it has only just arrived at its current owner."""
        await Attachment(self.priority_node, session_id, binding, None, None, is_certain=True).run(self._runtime.driver)

    def lock_if_free(self, session_id: str) -> AbstractContextManager[Collection[str]]:
        """Return a context in which an `attach` of the session waits. Its value is empty if one is already running."""
        return self._runtime.session_locks.take_free((session_id,))

    async def detach_unreleased(self, session: Session, reason: str) -> bool:
        """Detach a session at this version without calling `on_release`. Returns False if it is in use.

        No other node can get it that way. But this node no longer reports its loss, so the caller must watch for that.
        """
        runtime, session_id = self._runtime, session.session_id
        if not runtime.departures.allows(session_id, Act.SERVE) or not runtime.session_locks.take_if_free(session_id):
            return False
        try:
            node = self.priority_node
            request = node._requests.make(ops.detach, (session_id, session.state_version, reason))
            await node._propose(node._opened(), request)
        finally:
            runtime.session_locks.give_back(session_id)
        return True

    async def drain_before_stop(self) -> None:
        """Drain the node because it is about to stop. This drain is forced and cannot be undone."""
        self._runtime.drain.note_stop()
        await self.node.drain()


def _read_leases(runtime: Runtime) -> Leases:
    now_ms = runtime.core.cluster_clock.now_ms()
    by_node = {
        node_id: Lease(
            is_live=not node.left and node.lease_until_ms > now_ms,
            has_left=node.left,
            may_act_ms=may_act_ms(node, now_ms),
        )
        for node_id, node in runtime.machine.nodes.items()
    }
    return Leases(now_ms, by_node)


async def take_up(node: Node, session: Session, binding: Binding | None) -> Session:
    """Resume a session that was moved here. Retry if the node is temporarily unavailable, because a client is waiting.

    A leader that is drained and then stopped causes an election just when its sessions arrive. A refused attempt has no
    effect, and every attempt expects the same version, so the session is resumed only if it has not changed since. If
    an `attach` for the session is in progress here, that goes first, and this returns the session as `attach` left it.
    """
    async with node._runtime.session_locks.take(session.session_id):
        now = await node.get(session.session_id, consistency="local")
        if now.epoch == session.epoch and now.state_version > session.state_version:
            return now
        return await _resume(node, session, binding)


async def _resume(node: Node, session: Session, binding: Binding | None) -> Session:
    resume = partial(node.resume, session.session_id, expected_version=session.state_version, binding=binding)
    for pause_s in RESUME_PAUSES_S:
        with contextlib.suppress(Unavailable):
            return await resume()
        await asyncio.sleep(pause_s)
    return await resume()


class _Mark(NamedTuple):
    """This node's progress at one moment."""

    lease_until_ns: int = 0
    steady_ms: int = 0  # the time of the last applied entry, on the same scale as tombstone fences


class Reporter:
    """Reports this gateway's fitness, and whether it has a gate, to the other nodes. Use it only on its event loop.

    The report is an entry in the shared table that only this gateway may write. `ownership/gateway_reports.py` defines
    its fields, and `ownership/ungated.py` what the cluster concludes from it.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._run = ""  # the incarnation of the node, as soon as this gateway has reported
        self._clients_sum = ""  # see `GatewayReport.clients`
        self._mark = _Mark()
        self._clean_ms = 0  # No session that ended before this time is still in the data path.
        self._outdated_ms = 0  # the `ill_since_ms` of a report whose responses are no longer valid
        self.why_unpublished = ""  # why the last report did not reach the others, to be appended to a sentence

    def note_clean(self, until_ns: int, clients_sum: str) -> None:
        """Record that a data path without a gate holds no client that was lost before the lease `until_ns` was read.

        If that lease is later than the mark's, it was read after the mark was set, so all sessions that had ended by
        then are released. Every other tombstone has a fence no earlier than the mark's time (`terminated`).
        """
        if until_ns > self._mark.lease_until_ns:
            self._clean_ms = max(self._clean_ms, self._mark.steady_ms)
            mark = self._node._call(_mark_now)
            if mark.lease_until_ns:
                self._mark = mark
        self._clients_sum = clients_sum

    def published(self) -> GatewayReport:
        """Return this process's published report, or an empty one."""
        report = GatewayReport.read(self._node.table(), self._node.node_id)
        return report if report.run == self._run else GatewayReport()

    def addresses_of(self, node_id: str) -> list[str]:
        """Return the addresses that a gateway last reported, whether or not it is still running."""
        return GatewayReport.read(self._node.table(), node_id).addresses.split()

    def is_known(self, *, has_gate: bool, fitness: Fitness | None = None) -> bool:
        """Return whether the published report matches `has_gate`, and also `fitness` if that is given.

        The report is deleted when an operator orders a failover.
        """
        report = self.published()
        if not report.run or report.has_gate != has_gate:
            return False
        return fitness is None or report.fitness == fitness

    def is_asking(self, fitness: Fitness) -> bool:
        """Return whether the report shows a fault of this rank, and thereby asks the others to check their health."""
        report = self.published()
        return report.ill_since_ms > self._outdated_ms and report.fitness == fitness

    def ask_again(self) -> None:
        """Make the next report ask the others for a new health check, even though this gateway's rank is unchanged."""
        self._outdated_ms = max(self._outdated_ms, self.published().ill_since_ms)

    def _report(
        self, fitness: Fitness, *, has_gate: bool, is_unhealthy: bool, checked_ms: int, info: DataPathInfo
    ) -> GatewayReport:
        since_ms = self.published().since_ms if self.is_known(has_gate=has_gate, fitness=fitness) else 0
        if since_ms <= self._outdated_ms:
            since_ms = max(self._node._call(_read_leases).cluster_time_ms, self._outdated_ms + 1)
        report = GatewayReport(self._run, since_ms if fitness is Fitness.HEALTHY else 0, has_gate)
        if is_unhealthy:
            report = report._replace(rank=int(fitness), ill_since_ms=since_ms)
        return report._replace(checked_ms=checked_ms, addresses=info.addresses, terms=info.terms, probes=info.probes)

    async def publish(
        self,
        *,
        has_gate: bool,
        fitness: Fitness,
        is_unhealthy: bool = False,
        checked_ms: int = 0,
        info: DataPathInfo = NO_PEER_INFO,
    ) -> None:
        """Write the report, unless it is unchanged. A gateway that has just started is unable, but not unhealthy."""
        self._run = GatewayReport.run_of(self._node._runtime.incarnation)
        for _ in range(REPORT_TRIES):
            previous = GatewayReport.read(self._node.table(), self._node.node_id)
            report = self._report(
                fitness, has_gate=has_gate, is_unhealthy=is_unhealthy, checked_ms=checked_ms, info=info
            )
            if not has_gate:
                report = report._replace(clients=self._clients_sum, released_ms=self._released_ms(previous))
            report = report.fitted()
            if report == previous:
                self.why_unpublished = ""
                return
            try:
                await self._write(report)
            except RaftstoreError as problem:  # Another gateway may have changed the table first.
                self.why_unpublished = f" ({problem})"

    def _released_ms(self, previous: GatewayReport) -> int:
        """Return the value for the next report. It changes only when sessions have ended, so the table rarely does."""
        last_fence_ms = self._node._runtime.core.replica.last_fence_ms
        return max(previous.released_ms, min(self._clean_ms, last_fence_ms + 1) if last_fence_ms else 0)

    async def _write(self, report: GatewayReport) -> None:
        node = self._node._with_priority()
        changes = [(GATEWAYS + node.node_id, report.encode())]
        await node._propose(node._opened(), node._requests.make(ops.change_table, (node.table().version, changes)))


def _mark_now(runtime: Runtime) -> _Mark:
    machine = runtime.machine
    return _Mark(runtime.owned.lease_until_ns, machine.clock_ms - machine.jumped_ms)
