"""The one interface between a node and the gateway in its process.

`raftstore/gateway/` and `raftstore/wireguard/` import nothing else of the store, and use no private name of it. They
may call the public methods of `Node`. All else that they ask a node or tell it passes through `GatewayApi`:

| a gateway | with |
|---|---|
| attaches itself, and tells what the node must heed | `attach`, `steer`, `withhold_lease` and their kin |
| reads leases, owners and the node's condition | `leases`, `not_held`, `owner_of`, `why_drained` and their kin |
| compares itself with other gateways | `fitter_others`, `equal_others`, `reports_of_others` and their kin |
| changes sessions | `upkeep`, `fetch`, `drain_before_stop`, and the function `take_up` |
| tells the other nodes about itself | `report` |

The node keeps what it is told in one `AttachedGateway`. Nothing here lets a node act for a session. That follows only
from operations that the cluster has committed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, KeysView
from functools import partial
from typing import NamedTuple

from raftstore import ops
from raftstore.errors import InvalidArgument, RaftstoreError, Unavailable
from raftstore.routing import Placement
from raftstore.status import GatewayStatus
from raftstore.store.core.lease import LEASE_LAPSED, LoggedLease
from raftstore.store.core.peer_exchange import HAND_OVERS_MAX
from raftstore.store.frozen_map import with_changes
from raftstore.store.node.attach import Attachment
from raftstore.store.node.attached_gateway import Steering
from raftstore.store.node.dispatch import RELEASE_MAX_S
from raftstore.store.node.node import Node
from raftstore.store.node.runtime import Runtime
from raftstore.store.node.successors import fittest, owner_of
from raftstore.store.ownership.gateway_reports import (
    FITNESS_LEVEL,
    GATEWAYS,
    Fitness,
    GatewayReport,
    entries_without_gate,
)
from raftstore.store.ownership.records import may_act_ms
from raftstore.store.ownership.ungated import UNGATED_LEVEL
from raftstore.store.table_limits import greatest_change
from raftstore.types import Binding, Session

__all__ = [
    "FITNESS_LEVEL",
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
    "entries_without_gate",
    "take_up",
    "with_changes",
]

HEALTHY_FOR_MS = 10_000  # A gateway gets the clients of another one only after it has kept its fitness for so long.
REPORT_TRIES = 5  # how often a gateway tries to report about itself before it does something else
# Between the attempts to resume a session that was moved here. Together they outlast an election. Then a `Gateway` goes
# on once a second, and elsewhere the session comes free at `freeze_by_ms`.
RESUME_PAUSES_S = (0.01, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64)


class Lease(NamedTuple):
    """The lease of one node, as this replica knows it."""

    is_live: bool  # whether its present process holds the lease
    has_left: bool  # whether it has shut down gracefully
    may_act_ms: int  # for how long it may still act. This counts its previous processes, too.


class Leases(NamedTuple):
    """The leases at one moment. Safety decisions read these, and never the status, which is for people."""

    cluster_time_ms: int
    by_node: dict[str, Lease]


class DataPathInfo(NamedTuple):
    """The fields of a `GatewayReport` that only the data paths of other gateways read."""

    addresses: str = ""
    terms: str = ""
    probes: str = ""


NO_PEER_INFO = DataPathInfo()


class GatewayApi:
    """A node as its gateway sees it. What reads the cluster's state raises Unavailable if the node does not run."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.report = Reporter(node)
        self._runtime = node._runtime

    # --- what a gateway tells its node --------------------------------------------------------------------------------
    def attach(self, *, status: Callable[[], GatewayStatus], why_not_serving: Callable[[], str | None]) -> None:
        """Become the node's gateway, or raise InvalidArgument if it has one. The node asks both for its status.

        From now on the node says no goodbye before `allow_goodbye`. Packets may pass already, because an earlier
        process may have left its data path.
        """
        gateway = self._runtime.gateway
        if self._runtime.bindings.is_used:
            raise InvalidArgument("node", "has a SessionHost or workers; serve all its sessions in one way")
        if not gateway.may_say_goodbye:  # Two would share the gate, and one could open it while the other one stops.
            raise InvalidArgument("node", "has a gateway already; serve all clients with one")
        gateway.is_attached = True
        gateway.may_say_goodbye = False
        gateway.status = status
        gateway.why_not_serving = why_not_serving
        self._runtime.comeback.is_wanted = False  # After an outage a gateway itself binds those whom it still serves.

    def allow_goodbye(self) -> None:
        """Tell that no packet passes here any more, and never will. Others take over as soon as the node stops."""
        self._runtime.gateway.may_say_goodbye = True

    def withhold_lease(self, why: str | None) -> None:
        """Let the node ask for no lease, and tell callers why. It goes on voting. None takes that back."""
        self.node._call(lambda runtime: runtime.core.lease.withhold(why))

    def declare_no_gate(self, *, lacks_gate: bool = True) -> None:
        """Tell whether the gateway has no gate. If so, `Node.attach` lets clients in only while the others know."""
        self._runtime.gateway.lacks_gate = lacks_gate

    def steer(self, steering: Steering) -> None:
        """Tell where the network brings the packets of clients."""
        self._runtime.gateway.steering = steering

    def limit_releases(self, at_once: int) -> None:
        """Let the node give up only so many sessions at once. Call this before the node starts."""
        self._runtime.releases.limit(at_once)

    def on_lease(self, callback: Callable[[], object]) -> None:
        """Call this on the gateway's loop whenever the node's lease has got longer."""
        self._runtime.dispatcher.on_lease = callback

    # --- leases -------------------------------------------------------------------------------------------------------
    def now_ns(self) -> int:
        """Return the time on the clock by which the node counts its lease."""
        return self._runtime.clock.now_ns()

    def leases(self) -> Leases:
        """Return the leases of all nodes that the cluster knows."""
        return self.node._call(_read_leases)

    def logged_lease(self) -> LoggedLease:
        """Return this node's newest logged lease. The node has applied all that stands before it in the log."""
        return self._runtime.core.lease.logged if self._runtime.is_open else LoggedLease()

    def until_ns_within(self, logged: LoggedLease) -> int:
        """Return until when this node may act by that logged lease, with its short lease of now. It may be 0."""
        return self._runtime.core.lease.until_ns_within(logged) if self._runtime.is_open else 0

    def short_lease_ms(self) -> int:
        """Return how long a short lease lasts, or 0 if the cluster has none."""
        return int(self._runtime.machine.params["short_lease_ms"])

    def lease_ttl_ms(self) -> int:
        """Return how long a logged lease lasts. The cluster map counts and not cluster.conf, so there must be one."""
        cluster_map = self.node.cluster_map()
        assert cluster_map is not None
        return int(dict(cluster_map.settings)["timing.lease_ttl_ms"])

    def ttl_max_ms(self) -> int:
        """Return the longest time to live that a session may get. The cluster map counts, as soon as there is one."""
        cluster_map = self.node.cluster_map()
        if cluster_map is None:
            return self.node.config.sessions.ttl_max_ms
        return int(dict(cluster_map.settings)["sessions.ttl_max_ms"])

    def clock_drift_ppm(self) -> int:
        """Return by how much a node's clock may be wrong. It is 0 without a cluster map, when nobody has a lease."""
        cluster_map = self.node.cluster_map()
        return 0 if cluster_map is None else int(dict(cluster_map.settings)["timing.max_clock_drift_ppm"])

    # --- the node's list of the sessions that it has bound ------------------------------------------------------------
    def held(self) -> list[str]:
        """Return the sessions on the list, whether or not the lease still runs."""
        return [session_id for session_id, _ in self._runtime.owned.held()]

    def holds_any(self) -> bool:
        """Return whether there is a session on the list."""
        return len(self._runtime.owned) > 0

    def count_held(self) -> int:
        """Return how many sessions are on the list."""
        return len(self._runtime.owned)

    def is_taking_over(self) -> bool:
        """Return whether sessions of a lost node are on their way here."""
        return self._runtime.takeovers.taking > 0

    def not_held(self, session_ids: KeysView[str]) -> list[str]:
        """Return those of the sessions that are not on the list. The node owns the others, by all that it knows."""
        return self._runtime.owned.lacking(session_ids)

    def last_loss(self) -> object:
        """Return an object that is replaced when a session has left the list, before any later lease counts."""
        return self._runtime.owned.last_loss

    def expiring(self, within_ms: int) -> list[str]:
        """Return the sessions on the list whose time to live ends within so long."""
        return self._runtime.owned.expiring(within_ms)

    # --- the cluster and the node's condition -------------------------------------------------------------------------
    def owner_of(self, session_id: str) -> str | None:
        """Return who owns a session as far as this node knows, or None if there is none or it has ended."""
        return owner_of(self._runtime, session_id)

    def version_of(self, session_id: str) -> int | None:
        """Return the `state_version` of a session as far as this node knows, or None if there is none."""
        record = self._runtime.machine.sessions.get(session_id)
        return None if record is None else record.state_version

    def names_changed(self, previous: int, later: int) -> list[str] | None:
        """Return the names in which two versions of the shared table may differ, or None if nobody knows that."""
        return self.node._call(lambda runtime: runtime.machine.table_journal.between(previous, later))

    def greatest_table_change(self) -> ops.TableChanges:
        """Return the bounds of one change of the shared table."""
        return greatest_change(self.node.cluster_map())

    def is_member(self) -> bool:
        """Return whether the node belongs to a cluster. It knows that before it has caught up."""
        return self._runtime.core.raft.cluster_id != ""

    def would_be_taken_over(self) -> bool:
        """Return whether this node has sessions, which others would take by themselves at the end of its lease."""
        owned = self._runtime.machine.tally.owned.get(self.node.node_id, 0)
        return owned > 0 and self._runtime.core.config.takeover == "auto"

    def disk_problem(self) -> str | None:
        """Return a problem while the node refuses new sessions because of its disk. It stops if that gets worse."""
        return None if self._runtime.core.why_storage_refuses() is None else "its disk is short of space, or too slow"

    def why_drained(self) -> str | None:
        """Return a sentence if the node is drained, or None."""
        record = self._runtime.machine.nodes.get(self.node.node_id)
        is_drained = record is not None and record.draining
        return "it is drained, and takes no clients until `raftstore undrain` or a restart" if is_drained else None

    # --- the other gateways -------------------------------------------------------------------------------------------
    def fitter_others(self, than: Fitness, *, own: Fitness) -> Placement:
        """Return the fittest gateways above a rank that have checked themselves since this one has reported `own`.

        Before `FITNESS_LEVEL` nobody can say when it has checked itself, so each healthy report counts.
        """
        if not self.report.is_asking(own):
            return Placement({})
        asked_ms = self.report.published().ill_since_ms
        return self._others((), lambda report: report.fitness > than and report.checked_ms >= asked_ms)

    def equal_others(self, *, without: Collection[str]) -> Placement:
        """Return the fittest gateways that are as fit as this one. A less fit one would hand a client straight back."""
        least = max(self.report.published().fitness, Fitness.DOUBTFUL)
        return self._others(without, lambda report: report.fitness >= least)

    def able_others(self, *, without: Collection[str]) -> Placement:
        """Return the fittest gateways that can begin to serve a client."""
        return self._others(without, lambda report: report.fitness > Fitness.UNABLE)

    def healthy_others(self) -> list[str]:
        """Return the other gateways that hold their leases, are not drained, and have been healthy for a while."""
        steady_ms = self._runtime.machine.clock_ms - HEALTHY_FOR_MS
        return sorted(n for n, report in self.reports_of_others().items() if 0 < report.well_since_ms <= steady_ms)

    def _others(self, without: Collection[str], counts: Callable[[GatewayReport], bool]) -> Placement:
        def find(runtime: Runtime) -> Placement:
            steady_ms = runtime.machine.clock_ms - HEALTHY_FOR_MS
            return fittest(runtime, (runtime.node_id, *without), lambda r: r.since_ms <= steady_ms and counts(r))

        return self.node._call(find)

    def reports_of_others(self) -> dict[str, GatewayReport]:
        """Return what the present processes of the other gateways have reported, if they hold their leases."""

        def read(runtime: Runtime) -> dict[str, GatewayReport]:
            machine = runtime.machine
            live = (n for n in machine.nodes if n != runtime.node_id and runtime.is_node_live(n))
            reports = {node_id: GatewayReport.read(machine.table, node_id) for node_id in live}
            return {n: report for n, report in reports.items() if report.is_from(machine.nodes[n].incarnation)}

        return self.node._call(read)

    def newest_question(self, below: Fitness) -> int:
        """Return when another gateway has last begun to report a trouble that ranks below this, or 0."""
        cluster_map = self.node.cluster_map()
        others = () if cluster_map is None else (n for n in cluster_map.node_ids if n != self.node.node_id)
        reports = (GatewayReport.read(self.node.table(), node_id) for node_id in others)
        return max((report.ill_since_ms for report in reports if report.fitness < below), default=0)

    # --- changing sessions --------------------------------------------------------------------------------------------
    @property
    def upkeep(self) -> Node:
        """The node for the gateway's own operations, which it takes even while it refuses callers as overloaded."""
        return self.node._for_upkeep()

    async def fetch(self, session_id: str, binding: Binding) -> None:
        """Bring a session here as `Node.attach` does, even if it has only just come to its owner."""
        timeout_ms = self.node.config.timing.op_timeout_ms
        await Attachment(self.upkeep, session_id, binding, None, is_certain=True).run(timeout_ms)

    async def drain_before_stop(self) -> None:
        """Drain the node because it is about to stop. So the drain is forced, and nobody can take it back."""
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
    """Resume a session that was moved here. If the node refuses for the moment, try again, because a client waits.

    A leader that is drained and then stopped causes an election just when its sessions arrive. A refused attempt has no
    effect, and each one names the same version. So the session is resumed only if nothing has happened to it since.
    If `attach` is under way for it here, that goes first, and this returns the session as `attach` has left it.
    """
    async with node._runtime.turns.take(session.session_id):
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
    """How far this node was at one moment."""

    lease_until_ns: int = 0
    steady_ms: int = 0  # the time of the last applied entry, counted as the fences of tombstones are


class Reporter:
    """Tells the other nodes how fit this gateway is, and whether it has a gate. Only its event loop uses this.

    The report is an entry of the shared table that nobody else may write. `ownership/gateway_reports.py` has its
    fields, and `ownership/ungated.py` what the cluster concludes from it.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._run = ""  # the incarnation of the node, as soon as this gateway has reported
        self._clients_sum = ""  # see `GatewayReport.clients`
        self._mark = _Mark()
        self._clean_ms = 0  # No session that has ended before this time is in the data path any more.
        self._outdated_ms = 0  # the `ill_since_ms` of a report whose answers count no more
        self.why_unpublished = ""  # why the last report did not reach the others, to be appended to a sentence

    def note_clean(self, until_ns: int, clients_sum: str) -> None:
        """Take note that a data path without a gate holds no client that was lost before the lease `until_ns` was read.

        If that lease is later than the one of the mark, it was read after the mark was set. So all sessions that had
        ended by then are released. Every other tombstone has a fence that is not before the mark's time (`terminated`).
        """
        if until_ns > self._mark.lease_until_ns:
            self._clean_ms = max(self._clean_ms, self._mark.steady_ms)
            mark = self._node._call(_mark_now)
            if mark.lease_until_ns:
                self._mark = mark
        self._clients_sum = clients_sum

    def published(self) -> GatewayReport:
        """Return what the others know of this process, or an empty report."""
        report = GatewayReport.read(self._node.table(), self._node.node_id)
        return report if report.run == self._run else GatewayReport()

    def addresses_of(self, node_id: str) -> list[str]:
        """Return the addresses that a gateway has reported last, whether or not it still runs."""
        return GatewayReport.read(self._node.table(), node_id).addresses.split()

    def is_known(self, *, has_gate: bool, fitness: Fitness | None = None) -> bool:
        """Return whether the others know if this gateway has a gate, and with `fitness` also that.

        They forget it when an operator orders a failover.
        """
        report = self.published()
        if not report.run or report.has_gate != has_gate:
            return False
        return fitness is None or report.fitness == self._as_reported(fitness)

    def is_asking(self, fitness: Fitness) -> bool:
        """Return whether the report tells of a trouble with this rank, and so asks the others how they are."""
        report = self.published()
        is_new = report.ill_since_ms > self._outdated_ms or not self._has_ranks()
        return is_new and report.fitness == self._as_reported(fitness)

    def ask_again(self) -> None:
        """Let the next report ask the others again how they are, although this gateway keeps its rank."""
        self._outdated_ms = max(self._outdated_ms, self.published().ill_since_ms)

    def _has_ranks(self) -> bool:
        return self._node._runtime.machine.level >= FITNESS_LEVEL

    def _as_reported(self, fitness: Fitness) -> Fitness:
        return fitness if fitness is Fitness.HEALTHY or self._has_ranks() else Fitness.UNABLE

    def _report(
        self, fitness: Fitness, *, has_gate: bool, is_ill: bool, checked_ms: int, info: DataPathInfo
    ) -> GatewayReport:
        since_ms = self.published().since_ms if self.is_known(has_gate=has_gate, fitness=fitness) else 0
        if since_ms <= self._outdated_ms:
            since_ms = max(self._node._call(_read_leases).cluster_time_ms, self._outdated_ms + 1)
        report = GatewayReport(self._run, since_ms if fitness is Fitness.HEALTHY else 0, has_gate)
        if not self._has_ranks():
            return report
        if is_ill:
            report = report._replace(rank=int(fitness), ill_since_ms=since_ms)
        return report._replace(checked_ms=checked_ms, addresses=info.addresses, terms=info.terms, probes=info.probes)

    async def publish(
        self,
        *,
        has_gate: bool,
        fitness: Fitness,
        is_ill: bool = False,
        checked_ms: int = 0,
        info: DataPathInfo = NO_PEER_INFO,
    ) -> None:
        """Write the report, unless the others know it. A gateway that has just started is unable, but not ill."""
        self._run = GatewayReport.run_of(self._node._runtime.incarnation)
        for _ in range(REPORT_TRIES):
            previous = GatewayReport.read(self._node.table(), self._node.node_id)
            report = self._report(fitness, has_gate=has_gate, is_ill=is_ill, checked_ms=checked_ms, info=info)
            if not has_gate:
                report = report._replace(clients=self._clients_sum, released_ms=self._released_ms(previous))
            report = report.fitted()
            if report == previous:
                return
            try:
                await self._write(report)
            except RaftstoreError as problem:  # Another gateway may be faster.
                self.why_unpublished = f" ({problem})"

    def _released_ms(self, previous: GatewayReport) -> int:
        """Return the value for the next report. It changes only when sessions have ended, so the table seldom does."""
        last_fence_ms = self._node._runtime.core.replica.last_fence_ms
        return max(previous.released_ms, min(self._clean_ms, last_fence_ms + 1) if last_fence_ms else 0)

    async def _write(self, report: GatewayReport) -> None:
        node = self._node._for_upkeep()
        changes = [(GATEWAYS + node.node_id, report.encode())]
        await node._propose(node._opened(), node._requests.make(ops.change_table, (node.table().version, changes)))


def _mark_now(runtime: Runtime) -> _Mark:
    machine = runtime.machine
    steady_ms = machine.clock_ms - machine.jumped_ms if machine.level >= UNGATED_LEVEL else 0
    return _Mark(runtime.owned.lease_until_ns, steady_ms)
