"""Makes a `Gateway` carry the packets of the clients that this node owns, and of no others.

Once a second the reconciler compares what the cluster, the table and the data path say, and repairs the differences one
client at a time. The node's callbacks only trigger an earlier check. `Agenda` chooses the clients of each round, and
`decision.py` each step.

**Why no other gateway carries a client while this one does.** Another gateway may start in five cases:

- **The session is moved, detached or ended here.** The node first awaits `release_session`, which removes the client
  from the data path. Any installation in progress finishes first, and no new one starts, because `owns()` is false.
- **This node's lease expires,** because it was killed, hangs or is partitioned. The kernel gate has closed by then,
  because it never stays open past the lease.
- **Another node ends the session,** and it is recreated elsewhere. The cluster waits for the lease that this node held
  at the time to expire. The gate opens for a later lease only after the client has been removed (`deadline.py`).
- **The client is renamed,** and so gets a new session. Its new gateway waits for all leases (`client_table.py`).
- **This process shuts down gracefully.** Forwarding stops before its node leaves the cluster (`lifecycle.py`).

A crashed process leaves its clients in the data path and its deadline in the gate. The next process holds the lock on
the data directory, which proves that the previous one is dead. It advances the deadline only if all those clients still
belong to this node and the table has not changed. In that case the clients are not interrupted.

`client_table.py` explains what replaces the gate if a gateway has none, and `standby.py` why a warm standby may hold
another gateway's clients.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from functools import partial
from itertools import islice
from typing import Any

from raftstore.errors import RaftstoreError
from raftstore.gateway.client_table import ClientTable
from raftstore.gateway.data_path import DataPath
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.decision import Action, Facts, NextAction, is_at_rest, may_stay, next_step
from raftstore.gateway.health import DATA_PATH, DataPathHealth
from raftstore.gateway.installed import InstalledClient, InstalledClients
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.loops import COMPARE_S, GUARD_S, Loops, log
from raftstore.gateway.modes.mode import Mode
from raftstore.gateway.sessions import GatewaySessions, refusers_of
from raftstore.gateway.standby import WarmStandby
from raftstore.node.gateway_api import HAND_OVERS_MAX, RELEASE_MAX_S, GatewayApi, take_up
from raftstore.routing import Placement
from raftstore.system.clock import SystemClock
from raftstore.system.log_fields import about
from raftstore.system.tasks import shielded
from raftstore.types import Binding, Session, SessionState, Table

FETCHES_AT_ONCE = HAND_OVERS_MAX // 2  # leaves the owner room for another gateway's fetches
CLIENTS = "its clients"  # the task's name in the log
TURN_CLIENTS = 100  # how many clients are compared before yielding to the event loop
SWEEP_CLIENTS_MIN = 500  # A round sweeps at least this many clients, so it covers all if there are fewer.
SWEEP_ROUNDS_MAX = 20  # the most rounds that one sweep may take
UNCHANGED_PER_ROUND = 50  # how many clients with unchanged sessions a round checks on average
REPAIRS_PER_TURN = 25  # how many repairs start per event loop iteration. The rest start in later ones.
LAST_RELEASE_S = 1.0  # how long a client's release may take during shutdown, with the gate closed
FAILOVERS = ("FAILOVER", "AUTOMATIC_FAILOVER")  # the reasons set on a session taken over from a lost gateway
GIVEN_UP_S = RELEASE_MAX_S + 1.0  # how long a session that the node is giving up is not rebound


class Reconciler:
    """Repairs the clients of one gateway."""

    def __init__(
        self,
        store: GatewayApi,
        data_path: DataPath,
        prefix: Callable[[], str],
        mode: Mode,
        loops: Loops,
        sessions: GatewaySessions,
        deadline: GateDeadline,
        lifecycle: Lifecycle,
        table: ClientTable,
        installed: InstalledClients,
        health: DataPathHealth,
        standby: WarmStandby,
    ) -> None:
        self._store = store
        self._node = store.node
        self._loops = loops
        self._sessions = sessions
        self._deadline = deadline  # only to read it
        self._lifecycle = lifecycle
        self._data_path = data_path
        self._prefix = prefix
        self._mode = mode
        self._table = table
        self._installed = installed
        self._health = health
        self._standby = standby
        self._agenda = Agenda(store.version_of)
        self.repairs = Repairs(self._attempt_repair)
        self._fetch_turns = asyncio.Semaphore(FETCHES_AT_ONCE)
        self._given_up: dict[str, int] = {}  # the version at which the node started giving each session up
        self._was_reported = False
        self._loss_ns = 0  # when the most recently lost gateway was last seen alive
        # Cluster state, read from the node once per round rather than once per client.
        self.lease_ns = 0  # how long the longest lease lasts, as far as `refresh_lease` has seen
        self._renew_before_ms = 0
        self._creators = Placement({})  # the gateways that create the sessions of new clients

    # --- what the node reports ----------------------------------------------------------------------------------------
    def subscribe(self) -> None:
        """Subscribe to the node's events about sessions, other nodes and the table."""
        node = self._node
        node.on_node_gone(self._note_loss)
        node.on_assigned(self._note_arrival)
        node.on_fenced(lambda session_id, epoch, reason: self._note_decided(session_id))
        node.on_late_commit(lambda op_id, session: session.session_id in self._table.entries)
        node.on_table_changed(self.read_table)

    async def release_session(self, session: Session) -> None:
        """Remove a client from the data path, because the node is about to give up its session."""
        session_id = session.session_id
        self._given_up[session_id] = session.state_version
        self._agenda.open((session_id,))  # If the session does leave, the node sends no further event.
        asyncio.get_running_loop().call_later(GIVEN_UP_S, self._given_up.pop, session_id, None)
        # The node's wait is bounded. The release continues past it, so that no new installation can overlap with it.
        work = asyncio.get_running_loop().create_task(self._installed.release(session_id))
        if self._lifecycle.stops_behind_gate:  # A hung data path is harmless then.
            work.add_done_callback(partial(self._log_last_release, session_id))
            await asyncio.wait((work,), timeout=LAST_RELEASE_S)
        else:
            work.add_done_callback(_consume_error)
            await shielded(work)
        is_ordered = not self._sessions.is_moving(session_id) and not self._lifecycle.is_ending
        if is_ordered and session_id in self._mode.own_entries:
            await self._mode.note_order(session)

    def _log_last_release(self, session_id: str, work: asyncio.Task[None]) -> None:
        error = None if work.cancelled() else work.exception()
        if error is not None:
            log.warning(
                "%s leaves %s in its data path, behind the closed gate: %s",
                self._node.node_id,
                session_id,
                error,
                extra=about(session_id),
            )

    def read_table(self, table: Table) -> None:
        """Repair the clients whose entries have changed."""
        if not self._lifecycle.is_stopping:
            for session_id in self._table.update(table, self._prefix()):
                self._mode.forget(session_id)
                self._standby.note_entry(session_id)
                self.enqueue(session_id)

    def _note_loss(self, node_id: str) -> None:
        """Record when a lost node was last seen alive. Its clients may have been silent since then."""
        with contextlib.suppress(RaftstoreError):  # This node is stopping too.
            lease = self._store.leases().by_node.get(node_id)
            has_left = lease is not None and lease.has_left
            lease_ns = self._store.short_lease_ms() * 1_000_000 or self.lease_ns
            self._loss_ns = SystemClock.now_ns() - (0 if has_left else lease_ns)

    def _note_arrival(self, session: Session) -> None:
        if session.state is SessionState.ATTACHED and session.session_id not in self._given_up:
            loss_ns = self._loss_ns if session.reason in FAILOVERS else 0
            self._installed.note_takeover(session, loss_ns or SystemClock.now_ns())
            if self._standby.is_ready_for(session.session_id):
                return
        self._note_decided(session.session_id)

    def _note_decided(self, session_id: str) -> None:
        """Reconcile a session that the node has gained, kept or lost."""
        self._given_up.pop(session_id, None)
        self.enqueue(session_id)

    # --- all clients --------------------------------------------------------------------------------------------------
    async def compare_data_path(self) -> None:
        """Poll the data path and start a round. Prepare it again if it has failed or lost its gate."""
        if not self._installed.is_known and not self._node.lease_until_ns and self._lifecycle.resignation is None:
            self._health.note_progress()
            return  # The node has not caught up since startup, so its client list may be incomplete.
        self.read_table(self._node.table())
        known = self._known_entries()  # before the first `await`, during which its own report may change the table
        gate = self._deadline.gate
        try:
            is_gated = gate is None or await self._data_path.is_gated(gate)
            if not is_gated or DATA_PATH in self._loops.last_errors:
                await self._data_path.prepare()
            await self._poll(known)
        except Exception as error:
            self._health.note_failed_poll(str(error) or repr(error))
            raise
        finally:
            self._loops.hurry(CLIENTS)

    async def reconcile_all(self) -> None:
        """Compare what the cluster, the table and the data path say, and repair the differences.

        This does not wait for the data path. Its clients' sessions therefore stay alive while it fails or hangs.
        """
        if not self._installed.is_known:
            return
        self.read_table(self._node.table())
        self.refresh_cluster()
        self._table.review_changes()
        for i, session_id in enumerate(self._agenda.next_round(self._table.entries, self._sweep_rounds())):
            if i % TURN_CLIENTS == 0:
                await asyncio.sleep(0)
            if not self._node.lease_until_ns:
                break  # Nothing can be repaired without a lease. `Engine.check_gate` handles the data path.
            session = await self._sessions.get(session_id)
            if session is not None and session_id in self._table.entries:
                self._mode.see(session)
                self._standby.see(session)
            step = self._next_step(self.facts(session_id, session), session_id)
            if step is None:
                continue
            if session is not None and step.action is Action.RENEW and self._sessions.is_locked(session_id):
                with contextlib.suppress(RaftstoreError):  # Its repair waits for the data path, which may hang.
                    await self._change(session, step)
            else:
                self.enqueue(session_id)

    def refresh_cluster(self) -> None:
        """Read the cluster state from the node, which must have caught up."""
        self._renew_before_ms = self._store.leases().cluster_time_ms + self._sessions.renew_margin_ms
        self.refresh_lease()
        self._creators = self._node.successors()

    def refresh_lease(self) -> None:
        """Refresh only the lease duration. It never decreases here, because others may still hold a longer lease."""
        self.lease_ns = max(self.lease_ns, self._store.lease_ttl_ms() * 1_000_000)

    def _sweep_rounds(self) -> int:
        """Return how many rounds a sweep may take. Several must fit into a session's renewal margin."""
        return int(self._sessions.renew_margin_ms / 1_000 / COMPARE_S) // 4

    def _next_step(self, facts: Facts, session_id: str) -> NextAction | None:
        """Return the next step for a client. If there is none, later rounds skip it if it is at rest."""
        step = next_step(facts)
        if step is None and is_at_rest(facts):
            self._agenda.close(session_id)
        return step

    async def follow_health(self) -> None:
        """Check the gateway's health. If that has changed, reconcile the clients immediately, because they may move."""
        if self._health.check():
            self.enqueue_all()
        if self._was_reported != self._health.is_reported():  # No client is installed before that.
            self._was_reported = not self._was_reported
            self._loops.hurry(CLIENTS)

    def enqueue_all(self) -> None:
        """Reconcile all clients now rather than in the next round."""
        for session_id in self._table.entries:
            if not self._standby.is_ready_for(session_id):
                self.enqueue(session_id)

    async def release_all(self) -> None:
        """Release all clients, and return once no packets can pass."""
        await self._poll(self._known_entries())
        await asyncio.gather(*map(self._installed.release, self._installed.clients))

    def _known_entries(self) -> Mapping[str, bytes]:
        """Return the entries of the clients that the previous process may have left behind.

        If the table has changed since then, those are unknown, and other gateways may serve the clients under other
        names. So they must be removed first.
        """
        gate = self._deadline.gate
        return self._table.entries if gate is not None and gate.version == self._table.version else {}

    async def _poll(self, known: Mapping[str, bytes]) -> None:
        begun_ns = SystemClock.now_ns()
        self._agenda.open(await self._installed.poll(known))
        self._health.note_poll(begun_ns)

    # --- what is known about one client -------------------------------------------------------------------------------
    def must_leave(self, session_id: str, session: Session | None) -> bool:
        """Return whether the client is in the data path, and may not stay there."""
        installed = self._installed.clients.get(session_id)
        return installed is not None and not may_stay(
            installed,
            self._table.entries.get(session_id),
            session,
            node_id=self._node.node_id,
            is_owned=self._node.owns(session_id),
            was_guarded=self._deadline.guarded_ns != 0,
        )

    def facts(self, session_id: str, session: Session | None) -> Facts:
        """Collect the input for `next_step`. Expensive facts are computed only where they can matter."""
        entry = self._table.entries.get(session_id)
        installed = self._installed.clients.get(session_id)
        must_leave = self.must_leave(session_id, session)
        is_owned = self._node.owns(session_id)
        is_wanted = entry is not None and not must_leave
        needs_session = is_wanted and (session is None or session.state is SessionState.TERMINATED)
        needs_install = is_wanted and is_owned and installed is None
        has_fitter = bool(self._health.fitter.weights)
        trouble = self._health.trouble
        return Facts(
            node_id=self._node.node_id,
            session=session,
            entry=entry,
            installed=installed,
            must_leave=must_leave,
            is_owned=is_owned,
            is_being_given_up=session is not None and self._is_being_given_up(session),
            may_install=needs_install and self._may_install(session_id),
            awaits_turn=entry is not None and (has_fitter or not self._table.is_settled(session_id)),
            creator=self._creator(session_id, session) if needs_session else None,
            left_at=self._installed.left_at(session_id),
            fetch_with=self._fetch_with(session) if session is not None and is_wanted and not is_owned else None,
            evacuate_to=self._evacuation_target(session) if session is not None and is_owned and has_fitter else None,
            leaves_in_silence=trouble is not None and trouble.is_silence,
            is_answered=installed is not None and self._is_answered(session_id, installed),
            renew_before_ms=self._renew_before_ms,
            now_ns=SystemClock.now_ns(),
        )

    def _evacuation_target(self, session: Session) -> str | None:
        """Return the healthier gateway to move a client to. If the data path cannot release it, it stays in service.

        The mode's own sessions stay too then, because the clients could not follow them.
        """
        session_id = session.session_id
        trouble = self._health.trouble
        if trouble is not None and not trouble.can_change and session_id in self._installed.clients:
            return None
        if trouble is not None and trouble.is_silence and not self._health.evidence.may_move(session):
            return None
        fitter = self._health.fitter
        if session_id in self._mode.own_entries:  # A gateway that passed it on would only do so again.
            fitter = Placement({n: weight for n, weight in fitter.weights.items() if n not in refusers_of(session)})
        return self._mode.evacuation_target(fitter, session_id)

    def _is_answered(self, session_id: str, installed: InstalledClient) -> bool:
        return session_id in self._mode.own_entries and self._health.evidence.has_heard_since(installed.silent_ns)

    def _may_install(self, session_id: str) -> bool:
        is_wanted = self._standby.may_install(session_id) and self._mode.may_install(session_id)
        is_allowed = is_wanted and self._table.is_settled(session_id) and self._health.is_reported()
        return is_allowed and not self._data_path.has_expired(session_id)

    def _fetch_with(self, session: Session) -> Binding | None:
        """Return the binding with which to fetch a client. One that could not be installed here stays where it is."""
        binding = self._mode.fetch_with(session)
        return binding if binding is not None and self._may_install(session.session_id) else None

    def _is_being_given_up(self, session: Session) -> bool:
        return self._given_up.get(session.session_id) == session.state_version

    def _creator(self, session_id: str, ended: Session | None) -> str | None:
        """Return the gateway that may create a session which does not exist or has ended."""
        owner = None if ended is None else ended.owner
        if owner != self._node.node_id and not (self._table.is_settled(session_id) and self._table.all_have_released()):
            return None
        if owner in self._creators.weights:
            return owner  # It knows where the client was.
        if owner in self._table.unstoppable_gateways():
            return owner  # No other gateway can know whether it still serves the client.
        return self._mode.creator(self._creators, session_id)

    # --- repairing one client -----------------------------------------------------------------------------------------
    def enqueue(self, session_id: str) -> None:
        """Reconcile this client. If a repair is in progress, run another one after it."""
        self._agenda.open((session_id,))
        if self._installed.is_known and not self._lifecycle.is_stopping:
            self.repairs.ask(session_id)

    async def _attempt_repair(self, session_id: str) -> bool:
        return await self._loops.attempt(session_id, partial(self._repair, session_id))

    async def _repair(self, session_id: str) -> None:
        # While the gateway is stopping, `install` returns immediately without doing anything. This loop would call it
        # forever and starve the event loop, so the repair ends when the gateway stops.
        while not self._lifecycle.is_stopping:
            facts = self.facts(session_id, await self._sessions.get(session_id))
            step = self._next_step(facts, session_id)
            if step is None:
                self._standby.note_repair(session_id)
                return
            await self._take(step, session_id, facts)

    async def _take(self, step: NextAction, session_id: str, facts: Facts) -> None:
        session = facts.session
        if step.action is Action.RELEASE:
            await self._installed.release(session_id)
        elif step.action is Action.CREATE:
            version = None if session is None else session.state_version
            ttl_ms = self._sessions.ttl_ms
            await self._store.priority_node.create(
                session_id, binding=step.binding, ttl_ms=ttl_ms, expected_version=version
            )
        elif step.action is Action.FETCH:
            await self._fetch(session_id)
        elif step.action is Action.INSTALL:
            assert session is not None and facts.entry is not None
            await self._install(session, facts.entry)
        else:
            assert session is not None
            await self._change(session, step)

    async def _fetch(self, session_id: str) -> None:
        """Fetch a client's session, if that is still needed once its turn comes."""
        async with self._fetch_turns:
            step = next_step(self.facts(session_id, await self._sessions.get(session_id)))
            if step is not None and step.action is Action.FETCH:
                await self._store.fetch(session_id, step.binding)
                self._mode.note_fetched(session_id, step.binding)

    async def _change(self, session: Session, step: NextAction) -> None:
        """Take a step that changes a session of this node."""
        node = self._store.priority_node
        session_id = session.session_id
        version = session.state_version
        match step.action:
            case Action.TERMINATE:
                reason = self._data_path.why_withdrawn(session_id)
                await node.terminate(session_id, expected_version=version, reason=reason)
            case Action.RESUME:
                await take_up(node, session, step.binding)
            case Action.BIND_AGAIN:
                await self._bind_again(session, step.binding)
            case Action.MARK_UNANSWERED:
                self._health.evidence.note_mark(session)
                await node.reattach(session_id, expected_version=version, binding=step.binding)
            case Action.MIGRATE:
                await self._sessions.move(session, step.to)
            case Action.RECORD_ENDPOINT:
                await node.reattach(session_id, expected_version=version, binding=step.binding)
            case Action.RENEW:
                await node.renew(session_id, expected_version=version, ttl_ms=self._sessions.ttl_ms)
            case _:  # Otherwise the repair would choose the same step forever.
                raise AssertionError(f"{step.action} does not change a session")

    async def _bind_again(self, session: Session, binding: Binding) -> None:
        """Bind a session that belongs to this node, but for which it does not act."""
        session_id = session.session_id
        await asyncio.sleep(GUARD_S)  # The node may be about to give it up. If so, this lets `release_session` run.
        if not self._is_being_given_up(session) and not self._node.owns(session_id):
            await self._store.priority_node.reattach(
                session_id, expected_version=session.state_version, binding=binding
            )

    async def _install(self, session: Session, entry: bytes) -> None:
        """Serve a client. If that fails twice, pass it to another gateway that can hear it."""
        try:
            await self._installed.install(session, entry)
        except Exception:
            has_failed_before = session.session_id in self._loops.last_errors
            if not has_failed_before or not self._mode.reaches_all or not await self._sessions.pass_on(session):
                raise


def _consume_error(release: asyncio.Task[None]) -> None:
    """Retrieve the error of a release that the node may have stopped waiting for. The node has logged it."""
    if not release.cancelled():
        release.exception()


class Agenda:
    """Chooses which clients each round checks, so that unchanged clients cost little.

    A client is *open* from the moment something happens to it until a check finds it at rest. Each round checks all
    open clients. It also covers the next part of a sweep over all clients, which catches anything that no event
    reported.

    Most sweeps skip a client whose session has the same `version_of` as last time. An occasional *thorough* sweep does
    not, because the passage of time alone can make a session due for renewal, or a client idle.
    """

    def __init__(self, version_of: Callable[[str], int | None]) -> None:
        self._version_of = version_of
        self._swept: dict[str, int | None] = {}  # the versions, unless something has happened to the client since then
        self._rounds = 0  # since the last thorough sweep began
        self._open: dict[str, None] = {}
        self._unswept: list[str] = []

    def open(self, session_ids: Iterable[str]) -> None:
        """Include these clients in every round until they are closed."""
        for session_id in session_ids:
            self._open[session_id] = None
            self._swept.pop(session_id, None)

    def close(self, session_id: str) -> None:
        """Leave a client to the sweep."""
        self._open.pop(session_id, None)

    def next_round(self, clients: Collection[str], sweep_rounds: int) -> list[str]:
        """Return the clients of a round. They stay open, so that none is missed if the round is interrupted."""
        if not self._unswept:
            self._unswept = list(clients)
            if self._rounds >= min(len(clients) / UNCHANGED_PER_ROUND, sweep_rounds // 2):
                self._swept = {}
                self._rounds = 0
        self._rounds += 1
        rounds = max(1, min(sweep_rounds, SWEEP_ROUNDS_MAX))
        count = max(SWEEP_CLIENTS_MIN, -(-max(len(clients), len(self._unswept)) // rounds))
        for session_id in self._unswept[:count]:
            version = self._version_of(session_id)
            if version is None or version != self._swept.get(session_id):
                self._open[session_id] = None
                self._swept[session_id] = version
        del self._unswept[:count]
        return list(self._open)


class Repairs:
    """Runs client repairs, one at a time per client, without starving the event loop.

    A takeover or an import affects thousands of clients at once, and the node may share its event loop with the
    gateway. If all the repairs started in one iteration, the node would miss heartbeats and lease renewals.

    `repair` takes a client's session id, and must not raise.
    """

    def __init__(self, repair: Callable[[str], Coroutine[Any, Any, bool]]) -> None:
        self._repair = repair
        self.running: dict[str, asyncio.Task[bool]] = {}
        self._again: set[str] = set()  # clients that need another repair after the current one
        self._waiting: dict[str, None] = {}
        self._begun = 0  # in this loop iteration

    def ask(self, session_id: str) -> None:
        """Schedule a repair of this client. If one is in progress, run another after it."""
        if session_id in self.running:
            self._again.add(session_id)
        elif self._begun < REPAIRS_PER_TURN:
            self._begin(session_id)
        else:
            self._waiting[session_id] = None

    def _begin(self, session_id: str) -> None:
        loop = asyncio.get_running_loop()
        if not self._begun:
            loop.call_soon(self._next_turn)
        self._begun += 1
        self._waiting.pop(session_id, None)
        task = self.running[session_id] = loop.create_task(self._repair(session_id))
        task.add_done_callback(lambda _: self._note_end(session_id))

    def _next_turn(self) -> None:
        self._begun = 0
        for session_id in list(islice(self._waiting, REPAIRS_PER_TURN)):
            self._begin(session_id)

    def _note_end(self, session_id: str) -> None:
        del self.running[session_id]
        if session_id in self._again:
            self._again.remove(session_id)
            self.ask(session_id)
