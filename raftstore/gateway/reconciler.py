"""Carries the packets of the clients that this node owns, and of no others.

`Gateway` stands between a `Node` and a data path, such as the kernel's WireGuard. The clients are in the shared table.
Once a second the gateway compares what the cluster, the table and the data path say, and repairs the differences one
client at a time. Callbacks of the node only make it look earlier.

**Why no other gateway carries a client while this one does.** Others may begin in five cases:

- **The session is moved, detached or ended here.** The node first awaits `_let_go`, which takes the client out of the
  data path. A start that is under way ends before, and no later one begins, because `owns()` is false.
- **This node's lease ends**, because it was killed, hangs or is cut off. The gate in the kernel has shut by then. It
  never opens for longer than the lease.
- **Somebody else ends the session**, and it begins again elsewhere. The cluster waits until the lease that this node
  had at that time is over. `_guard` reads the end of a later lease first. So the node has applied everything that came
  before that lease. Then it finds all in the data path that does not belong to this node, and it moves the deadline of
  the gate to the end of that lease only when all of this has left (`Departures`).
- **The client gets another name**, and so another session, whose owner nobody has to ask. Each gateway serves a new or
  changed entry of the table only when all leases have ended that the others had before (`_is_settled`). By then the
  former owner has either released the client, or its gate has shut.
- **This process ends in good order.** It shuts the gate before the node says goodbye. Without a gate, it empties the
  data path, or the node says no goodbye.

A process that has crashed leaves its clients in the data path, and its deadline in the gate. The next process holds the
lock of the data directory, so the former one is dead. It moves the deadline only if all these clients still belong to
this node, and if the table has not changed since. So they notice nothing.

**Without a gate** nobody can know that a lost gateway has stopped. So no other gateway begins by itself to serve its
clients. A client whom the cluster does not know may be among them, so such a client waits, too. While a gateway without
a gate lives, it reports when it has released all clients that were changed or removed, and the others wait for that
report (`_knows_all`). They go on waiting if it is removed from the cluster. An earlier run of such a gateway may have
left a gate in the kernel. That gate opens for good only when all nodes know that they cannot rely on it any more
(`_let_pass`).

A client that cannot be set up goes to the other gateways, to each one once (`_pass_on`).

`GateKeeper` has what `Gateway` shares with `raftstore run --hook`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import Any, ClassVar, NamedTuple, Self

from raftstore.errors import RaftstoreError
from raftstore.gate import FOR_GOOD, Gate
from raftstore.gateway.departures import Departures
from raftstore.gateway.lifecycle import COMPARE_S, GUARD_S, NOWHERE, GateKeeper, Step, log, take_up
from raftstore.node.dispatch import RELEASE_MAX_S
from raftstore.node.gateway_reports import GatewayReport
from raftstore.node.node import Node
from raftstore.routing import Placement
from raftstore.system.clock import SystemClock
from raftstore.types import Binding, Session, SessionState, Table

ASLEEP = "gateway-hears-nothing"  # stands in place of "gateway" in the binding of a client that has fallen silent

DRIFT = "timing.max_clock_drift_ppm"
LOOKS_AT_ONCE = 4_096  # how many clients are being repaired at the same time. The others wait for the next second.
TURN_CLIENTS = 500  # how many clients are compared before others get their turn on the event loop
LAST_RELEASE_S = 1.0  # how long a client's release may take when the gate is shut and the node stops
SILENT_CLIENTS = 10  # So many clients that do not answer mean that the gateway is cut off from them ...
SILENT_NS = 5 * 10**9  # ... after this time.
DEAF_NS = 600 * 10**9  # for how long it takes itself for cut off then, unless a client answers
ASLEEP_NS = 180 * 10**9  # A client that does not answer for so long sleeps, and says nothing about the gateway.
HANGS = 100  # A data path that does not answer for so many looks, or 10 s, is given up if another gateway is well.
CARRY_MAX_S = 30.0  # how long it may take to set up one client. After two such attempts another gateway gets it.
GIVEN_UP_S = RELEASE_MAX_S + 1.0  # for how long a session that the node wants to give up is not bound again
LEFT_S = 600.0  # for how long a gateway knows where a client was that it has released
SHOWN_MAX = 1_000  # how many clients the status names
DATA_PATH = "the data path"  # what `_compare` is called in the log


@dataclass(slots=True)
class Inside:
    """A client that may be in the data path."""

    entry: bytes | None  # what the shared table said when the client got there, or None if it must leave
    silent_ns: int = 0  # since when its tunnel may have been silent before it came
    called_ns: int = 0  # since when it has been called without an answer, or 0
    remote: str | None = None  # from where it has sent last
    notes: dict[str, int] = field(default_factory=dict)  # what `status()` tells of it


class Look(NamedTuple):
    """What `_guard` has read before it looked for clients that must leave the data path."""

    lease_until_ns: int
    table_version: int
    clients_sum: str


class Gateway(GateKeeper):
    """Serves clients with a data path of yours. Fill in `carry`, `release` and `endpoints`. For example::

        async with Node(config, "vpn-1") as node, MyGateway(node) as gateway:
            print(await gateway.wait_failed())

    The clients are the entries of the shared table whose names begin with `prefix`. The rest of the name is the id of
    the client's session. The gateway ends sessions of its node that are no clients. If a removed client comes back,
    give it an entry that it never had, for example with a random number. Otherwise a gateway that was cut off in
    between goes on to serve the client, although another one may still serve it under another name.

    `gate` opens the gate in the kernel. With None this gateway has none, and when it is lost, its clients wait until an
    operator orders the others to take over.
    """

    prefix: ClassVar[str] = "client/"

    def __init__(self, node: Node, *, gate: Callable[[str], Gate] | None = Gate.open) -> None:
        super().__init__(node, gate)
        self.clients: Mapping[str, bytes] = {}  # the entry of each client in the shared table
        self._table = Table(-1)
        self._settled_ns: dict[str, int] = {}  # from when on each client may be served here, see `_is_settled`
        self._changed: set[str] = set()  # clients whose entry a lost gateway without a gate may not know yet
        self._inside: dict[str, Inside] = {}  # what `endpoints` has found, and all that has changed since
        self._knows_inside = asyncio.Event()  # whether this process has looked into the data path
        self._patience = HANGS  # how often `_watch_health` goes on to wait for an answer of the data path
        self._touched: set[str] = set()  # clients that were changed since the last look at the data path began
        self._departures: Departures[Look] = Departures()
        self._guarded_ns = 0  # the end of the last lease for which the gate was open, or 0 if it never was
        self._given_up: dict[str, int] = {}  # the version at which the node began to give a session up
        self._loss_ns = 0  # when the last lost gateway has given its last sign of life
        self._silent_ns: dict[str, int] = {}  # the same for each client of a lost gateway that is not served here yet
        # Where clients were that have left the data path. If one begins anew, it is called there, but need not answer.
        self._left_at: dict[str, Binding] = {}
        self._answer_ns = self._deaf_until_ns = 0
        self._problem: str | None = None
        self._warnings: list[str] = []
        self._ready_ns = 1 << 63  # from when on this gateway could serve every client. Before, it waits for a lease.
        self._without_gate: dict[str, GatewayReport] = {}
        self._waits_for: list[str] = []  # gateways that may still serve clients whom this one would have to begin with
        self._beginners = self._refuges = Placement({})
        self._cluster_ms = 0
        self._lease_ns = node.config.timing.lease_ttl_ms * 1_000_000
        self._tasks: dict[str, asyncio.Task[bool]] = {}
        self._again: set[str] = set()
        self._clients_sum = ""  # tells one state of `clients` from all others
        node.more_status = self._status

    # --- what a subclass fills in -------------------------------------------------------------------------------------
    @abstractmethod
    async def carry(self, session: Session, entry: bytes) -> None:
        """Let this client's packets pass. If `session.binding.remote` is not "none", call the client there.

        For one session this never runs at the same time as `release`. It may be called again.
        """

    @abstractmethod
    async def release(self, session_id: str) -> None:
        """Return when no packet of this client passes any more. It may be called for clients that are not there."""

    @abstractmethod
    async def endpoints(self) -> Mapping[str, str | None]:
        """Ask the data path itself which sessions it carries, and from where each client has sent last.

        The address is None if the client has sent nothing here, or nothing for minutes. What belongs to no client needs
        a name with a space, by which `release` removes it.
        """

    async def prepare(self) -> None:
        """Make the device, and attach `self.gate` to it. This is called again when the data path has a problem."""

    async def close(self) -> None:
        """Close what `prepare` has opened. The data path may stay as it is."""

    def problem(self) -> str | None:
        """Return why clients cannot be served here, or None. This is asked ten times a second and must not block."""
        return None

    def warnings(self) -> Sequence[str]:
        """Return sentences about what an operator should mend, although clients can be served here.

        The gateway logs them when they change, and `status()` has them under "warnings". They move no client, and the
        gateway stays ready. This is asked once a second and must not block.
        """
        return ()

    async def _note_warnings(self) -> None:
        former, self._warnings = self._warnings, list(self.warnings())
        for warning in self._warnings:
            if warning not in former:
                log.warning("%s: %s", self.node.node_id, warning)
        for warning in former:
            if warning not in self._warnings:
                log.info("%s no longer warns: %s", self.node.node_id, warning)

    def _why_not_well(self) -> str | None:
        if SystemClock.now_ns() < self._ready_ns:
            return "the gateway has just started, and waits for the lease of whoever served its clients before"
        return self._problem

    def _why_data_path_fails(self) -> str | None:
        if complaint := self._complaints.get(DATA_PATH):
            return f"its data path fails: {complaint}"
        return "its data path does not answer" if self._patience < 0 else None

    def _status(self) -> Any:
        newest = list(self._inside.copy().items())[-SHOWN_MAX:]  # Another thread may ask.
        troubles = list(self._complaints.copy().items())[-SHOWN_MAX:]
        refused = {s: {"problem": why} for s, why in troubles if s not in self._inside and self.node.owns(s)}
        served = {session_id: client.notes.copy() for session_id, client in newest}
        return {"clients": served | refused, "waits_for": self._waits_for, "warnings": self._warnings}

    # --- life ---------------------------------------------------------------------------------------------------------
    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Begin to serve clients. The node must run."""
        node = self.node
        await self._take_gate()
        if self.gate is not None:
            if self.gate.deadline_ns == FOR_GOOD:
                self.gate.shut()  # The process before this one had no gate. So its clients must prove to be ours.
            elif self.gate.deadline_ns > SystemClock.now_ns():
                self._guarded_ns = self.gate.deadline_ns  # The process before this one has ended a moment ago.
        await self.prepare()
        node.on_node_gone(self._note_loss)
        node.on_assigned(self._note_arrival)
        node.on_fenced(lambda session_id, epoch, reason: self._decided(session_id))
        node.on_late_commit(lambda op_id, session: session.session_id in self.clients)
        node.on_table_changed(self._read_table)
        self._repeat("the gate", self._guard, GUARD_S)
        self._repeat(DATA_PATH, self._compare, COMPARE_S)
        self._repeat("its health", self._watch_health, GUARD_S)
        self._repeat("its warnings", self._note_warnings, COMPARE_S)

    async def _empty(self) -> None:
        await self._ask_data_path()
        await asyncio.gather(*map(self._release, self._inside))

    # --- the gate -----------------------------------------------------------------------------------------------------
    async def _guard(self) -> None:
        """Move the deadline of the gate to the end of the newest lease for which no foreign client is left."""
        until_ns, now_ns = self.node.lease_until_ns, SystemClock.now_ns()  # before all that follows, as explained above
        self._read_table(self.node.table())
        if until_ns == self._guarded_ns and until_ns > now_ns:
            return  # The deadline is right. If a client is lost meanwhile, the node says so.
        owns = self.node.owns
        foreign = [s for s in list(self._inside) if not self._is_ours(s, None if owns(s) else await self._session(s))]
        for session_id in foreign:
            self._look_at(session_id)
        if until_ns > now_ns:
            self._ready_ns = min(self._ready_ns, now_ns + self._lease_ns)
        if not self._knows_inside.is_set() or self._is_stopping:
            return
        cleared = self._cleared(Look(until_ns, self._table.version, self._clients_sum), foreign)
        if until_ns <= now_ns:
            self._departures.forgive_delay()  # Without a lease, this gateway keeps nobody from taking over.
        if self._is_stuck():
            # All clients of this node are cut off by now. So others had better take them over.
            stuck = self._departures.overdue[0]
            self._fail(f"{stuck} is not served here any more, but cannot be removed from the data path")
        elif cleared is not None:
            self._let_pass(cleared.lease_until_ns, cleared.table_version)
            self._clients_done = cleared.clients_sum
            if self.gate is not None:
                self._guarded_ns = cleared.lease_until_ns or self._guarded_ns

    def _cleared(self, look: Look, foreign: list[str]) -> Look | None:
        """Return the newest look whose foreign clients have all left. Those found later do not hold it back."""
        return self._departures.look(look, foreign)

    def _is_stuck(self) -> bool:
        """Return whether none of the clients that hold the gate back has left for as long as a lease lasts."""
        return self._departures.looks_without_progress * GUARD_S * 10**9 > self._lease_ns

    async def _watch_health(self) -> None:
        self._patience -= 1  # This counts looks and not time, because the whole process may have been stopped.
        if self._patience < 0 and self._well_others().weights:
            self._fail("the data path does not answer, and other gateways are well")
        problem = self.problem() or self._disk_problem()
        if problem is None and SystemClock.now_ns() < self._deaf_until_ns:
            problem = "no client answers"
        if problem != self._problem:
            if problem is None:
                log.info("%s is healthy again", self.node.node_id)
            else:
                log.warning("%s is unhealthy: %s", self.node.node_id, problem)
            self._problem, self._refuges = problem, self._well_others()
            for session_id in islice(self.clients, LOOKS_AT_ONCE):
                self._look_at(session_id)

    def _is_ours(self, session_id: str, session: Session | None) -> bool:
        """Return whether this client may stay in the data path.

        It is enough that the session belongs to this node. The node may have just started, or had no lease for a
        moment, so that it does not act for the session yet. Another node can take such a session only after `_let_go`,
        or when the lease has ended and the gate has shut. This does not hold without a gate. It does not hold either if
        the gate was shut when this process began, because the node may have run on another machine since.
        """
        entry = self.clients.get(session_id)
        if entry is None or entry != self._inside[session_id].entry:
            return False
        if self.node.owns(session_id) or not self._guarded_ns or session is None:
            return self.node.owns(session_id)
        return session.owner == self.node.node_id and session.state in (SessionState.ATTACHED, SessionState.RECOVERING)

    # --- what the node reports ----------------------------------------------------------------------------------------
    async def _let_go(self, session: Session) -> None:
        """Take a client out of the data path, because the node is about to give its session up."""
        session_id = session.session_id
        self._given_up[session_id] = session.state_version
        asyncio.get_running_loop().call_later(GIVEN_UP_S, self._given_up.pop, session_id, None)
        # The node waits for a while only. The release goes on after that, so that no new start can overlap with it.
        work = asyncio.get_running_loop().create_task(self._release(session_id))
        if self._is_stopping and self.gate is not None:  # The gate is shut, so a data path that hangs does no harm.
            await asyncio.wait((work,), timeout=LAST_RELEASE_S)
        else:
            await asyncio.shield(work)

    def _note_loss(self, node_id: str) -> None:
        """Remember when a lost node has given its last sign of life. Its clients may be silent since then."""
        with contextlib.suppress(RaftstoreError):  # This node stops, too.
            has_left = any(row["left"] for row in self.node.status()["nodes"] if row["node"] == node_id)
            self._loss_ns = SystemClock.now_ns() - (0 if has_left else self._lease_ns)

    def _note_arrival(self, session: Session) -> None:
        if session.state is SessionState.ATTACHED and session.session_id not in self._given_up:
            self._silent_ns[session.session_id] = self._loss_ns or SystemClock.now_ns()
            if (client := self._inside.get(session.session_id)) is not None:
                client.entry = None  # Others have served it since it came, so it has to come anew and be called.
        self._decided(session.session_id)

    def _decided(self, session_id: str) -> None:
        """Look at a session that the node has got, kept or lost."""
        self._given_up.pop(session_id, None)
        self._look_at(session_id)

    def _read_table(self, table: Table) -> None:
        if table.version <= self._table.version or self._is_stopping:
            return
        # Whoever gets a longer lease than these has seen this table. A former process of this very node may run on
        # another machine. Two clocks may drift in opposite directions.
        nodes = self.node.status()["nodes"]
        leases_ms = [row["may_act_ms"] for row in nodes]
        cluster_map = self.node.cluster_map()
        drift_ppm = int(dict(cluster_map.settings)[DRIFT]) if cluster_map is not None else 0  # There is no lease yet.
        settled_ns = SystemClock.now_ns() + max(leases_ms, default=0) * (1_000_000 + 2 * drift_ppm)
        is_first, former, self._table = self._table.version < 0, self.clients, table
        self._without_gate = GatewayReport.without_gate(table, [row["node"] for row in nodes])
        self.clients = {
            name.removeprefix(self.prefix): entry
            for name, entry in table.entries.items()
            if name.startswith(self.prefix)
        }
        changed = {s: settled_ns for s in {**former, **self.clients} if former.get(s) != self.clients.get(s)}
        if is_first or changed:
            self._clients_sum = blake2b(repr(sorted(self.clients.items())).encode(), digest_size=8).hexdigest()
        self._settled_ns = {s: changed.get(s) or self._settled_ns[s] for s in self.clients}
        self._changed |= set() if is_first else changed.keys()
        for session_id in changed:
            self._look_at(session_id)

    def _is_settled(self, session_id: str) -> bool:
        """Return whether nobody can serve the client under another name any more.

        All leases have ended that there were when this process saw the present entry of the client. And if it saw
        the entry change, no gateway without a gate has been lost in the meantime.
        """
        is_over = SystemClock.now_ns() >= self._settled_ns[session_id]
        return is_over and (session_id not in self._changed or self._knows_all())

    # --- one client ---------------------------------------------------------------------------------------------------
    def _look_at(self, session_id: str) -> None:
        """Repair what is wrong with this client. If that is under way, do it once more after that."""
        if session_id in self._tasks:
            self._again.add(session_id)
        elif self._knows_inside.is_set() and not self._is_stopping:
            work = self._attempt(session_id, partial(self._repair, session_id))
            task = self._tasks[session_id] = asyncio.get_running_loop().create_task(work)
            task.add_done_callback(lambda _: self._has_looked(session_id))

    def _has_looked(self, session_id: str) -> None:
        del self._tasks[session_id]
        if session_id in self._again:
            self._again.remove(session_id)
            self._look_at(session_id)

    async def _repair(self, session_id: str) -> None:
        # While the gateway stops, `_carry` returns at once and does nothing. This loop would then call it for ever, and
        # never let anything else run. So the repair ends when the gateway stops.
        while not self._is_stopping and (step := self._next_step(session_id, await self._session(session_id))):
            await step()

    def _next_step(self, session_id: str, session: Session | None) -> Step | None:
        """Return what to do for this client now, or None if all is well or somebody else has to act."""
        node, entry, me = self.node, self.clients.get(session_id), self.node.node_id
        if session_id in self._inside and not self._is_ours(session_id, session):
            return partial(self._release, session_id)
        if session is None or session.state is SessionState.TERMINATED:
            if entry is None or self._who_begins(session_id, session) != me:
                return None
            version = None if session is None else session.state_version
            at = self._left_at.get(session_id, NOWHERE)
            return partial(self._upkeep.create, session_id, binding=at, expected_version=version)
        version = session.state_version
        if session.owner != me or self._given_up.get(session_id) == version:
            return None
        if entry is None:
            return partial(self._upkeep.terminate, session_id, expected_version=version, reason="REMOVED")
        last = session.last_binding or NOWHERE
        if session.state is SessionState.FROZEN:
            return partial(take_up, self._upkeep, session, last) if session.target == me else None
        if not node.owns(session_id):
            return partial(self._bind_again, session, last)
        if self._problem is not None and (refuge := self._refuges.preferred_node(session_id)) is not None:
            return partial(self._upkeep.migrate, session_id, expected_version=version, to=refuge)
        if session_id not in self._inside:
            may_begin = self._is_settled(session_id) and self._is_known()
            return partial(self._begin, session, entry) if may_begin else None
        if (binding := self._binding(session_id, last)) != last:  # The next owner must know where to call the client.
            return partial(self._upkeep.reattach, session_id, expected_version=version, binding=binding)
        if session.expires_at_ms - self._cluster_ms < node.config.sessions.ttl_default_ms // 2:
            return partial(self._upkeep.renew, session_id, expected_version=version)
        return None

    def _binding(self, session_id: str, last: Binding) -> Binding:
        """Return from where the client sends, and whether it sleeps. Then its silence says nothing about a gateway."""
        client = self._inside[session_id]
        if client.remote is not None:
            return NOWHERE._replace(remote=client.remote)
        sleeps = SystemClock.now_ns() - client.called_ns > ASLEEP_NS
        return last._replace(transport_id=ASLEEP) if sleeps and last.remote != NOWHERE.remote else last

    async def _bind_again(self, session: Session, binding: Binding) -> None:
        """Bind a session that belongs to this node, but for which it does not act."""
        session_id, version = session.session_id, session.state_version
        await asyncio.sleep(GUARD_S)  # The node may be about to give it up. Then `_let_go` is called by now.
        if self._given_up.get(session_id) != version and not self.node.owns(session_id):
            await self._upkeep.reattach(session_id, expected_version=version, binding=binding)

    async def _begin(self, session: Session, entry: bytes) -> None:
        """Serve a client. If that fails twice, let another gateway do it."""
        try:
            await self._carry(session, entry)
        except Exception:
            if session.session_id not in self._complaints or not await self._pass_on(session):
                raise

    async def _carry(self, session: Session, entry: bytes) -> None:
        session_id, at = session.session_id, session.binding or NOWHERE
        async with self._lock(session_id):
            if self.node.owns(session_id, session.epoch) and not self._is_stopping:
                silent_ns = self._silent_ns.pop(session_id, SystemClock.now_ns())
                client = self._inside[session_id] = Inside(entry, silent_ns, notes={"arrived_at": int(time.time())})
                try:
                    async with asyncio.timeout(CARRY_MAX_S):
                        await self.carry(session, entry)
                except Exception:
                    client.entry = None  # It may be there half way, and must leave before the next attempt.
                    await self._take_out(session_id)
                    raise
                finally:
                    self._touched.add(session_id)
                if at.remote != NOWHERE.remote and at.transport_id == NOWHERE.transport_id:
                    client.called_ns = SystemClock.now_ns()

    async def _release(self, session_id: str) -> None:
        await self._knows_inside.wait()
        async with self._lock(session_id):
            if session_id in self._inside:
                await self._take_out(session_id)

    async def _take_out(self, session_id: str) -> None:
        try:
            await self.release(session_id)
        finally:
            self._touched.add(session_id)
        client = self._inside.pop(session_id)
        if client.remote is not None:
            self._left_at[session_id] = Binding(ASLEEP, "udp", client.remote)
            asyncio.get_running_loop().call_later(LEFT_S, self._left_at.pop, session_id, None)

    # --- all clients --------------------------------------------------------------------------------------------------
    async def _compare(self) -> None:
        """Compare what the cluster, the table and the data path say, and repair the differences."""
        if not self._knows_inside.is_set() and not self.node.lease_until_ns:
            self._patience = HANGS
            return  # The node has not caught up since its start, so it may not know the clients yet.
        self._read_table(self.node.table())
        is_gated = self.gate is None or await asyncio.to_thread(self.gate.is_attached)
        if not is_gated or DATA_PATH in self._complaints:  # The last look has failed.
            await self.prepare()
        await self._ask_data_path()
        await self._tell_others()  # before the first client is served, because there may be no gate
        self._look_around()
        for i, session_id in enumerate({**self.clients, **self._inside}):
            if i % TURN_CLIENTS == 0:
                await asyncio.sleep(0)
            if len(self._tasks) >= LOOKS_AT_ONCE or not self.node.lease_until_ns:
                break  # Without a lease the node can repair nothing. `_guard` takes care of the data path.
            if self._next_step(session_id, await self._session(session_id)) is not None:
                self._look_at(session_id)

    async def _ask_data_path(self) -> None:
        self._touched.clear()
        # The process before this one may have left clients. If the table has changed since then, nobody knows by which
        # entries they came, and others may serve them under other names. So they must leave first.
        is_right = self.gate is not None and self.gate.version == self._table.version
        clients = self.clients if is_right else {}
        found = await self.endpoints()
        for session_id in {**found, **self._inside}:
            lock = self._locks.get(session_id)
            if session_id in self._touched or (lock is not None and lock.locked()):
                continue  # It was changed during the look.
            if session_id in found:
                self._inside.setdefault(session_id, Inside(clients.get(session_id))).remote = found[session_id]
            else:
                del self._inside[session_id]
        self._knows_inside.set()
        now_ns, self._patience = SystemClock.now_ns(), HANGS
        called = [client for client in self._inside.values() if client.called_ns]
        for client in called:
            if client.remote is not None:
                client.notes["silent_s"] = (now_ns - client.silent_ns) // 10**9
                client.called_ns = self._deaf_until_ns = 0
                self._answer_ns = now_ns
        if sum(self._answer_ns < client.called_ns <= now_ns - SILENT_NS for client in called) >= SILENT_CLIENTS:
            self._deaf_until_ns = now_ns + DEAF_NS

    def _look_around(self) -> None:
        """Learn what the cluster is like, and which gateways could serve the clients of this one."""
        node, cluster_map = self.node, self.node.cluster_map()
        assert cluster_map is not None  # The node has caught up.
        self._cluster_ms = node.status()["cluster_time_ms"]
        lease_ms = node.config.with_settings(dict(cluster_map.settings)).timing.lease_ttl_ms
        self._lease_ns = max(self._lease_ns, lease_ms * 1_000_000)  # Others may still hold a longer one of before.
        self._beginners, self._refuges = node.successors(), self._well_others()
        self._waits_for = self._unsure_gateways()
        if not self._waits_for:
            now_ns = SystemClock.now_ns()
            self._changed = {s for s in self._changed & self.clients.keys() if now_ns < self._settled_ns[s]}

    def _knows_all(self) -> bool:
        """Return whether nobody can serve clients under former names, or whose sessions the cluster has forgotten."""
        return not self._unsure_gateways()

    def _unsure_gateways(self) -> list[str]:
        """Return the gateways without a gate that are lost, or have yet to release clients that changed or left."""
        found = self._unstoppable_gateways()
        return [n for n, clients in found.items() if clients != self._clients_sum and n != self.node.node_id]

    def _unstoppable_gateways(self) -> dict[str, str | None]:
        """Return the gateways without a gate that have not stopped in good order, even if they are no members any more.

        For a gateway that lives, the value is what it has reported as `GatewayReport.clients`. For others it is None.
        """
        nodes = self.node.status()["nodes"] if self._without_gate else []
        live, left = ({row["node"] for row in nodes if row[state]} for state in ("live", "left"))
        return {n: report.clients if n in live else None for n, report in self._without_gate.items() if n not in left}

    def _who_begins(self, session_id: str, ended: Session | None) -> str | None:
        """Return the gateway that begins a session which does not exist or has ended."""
        owner = None if ended is None else ended.owner
        if owner != self.node.node_id and not (self._is_settled(session_id) and self._knows_all()):
            return None
        if owner in self._beginners.weights:
            return owner  # It knows where the client was.
        if owner in self._unstoppable_gateways():
            return owner  # Nobody else can know whether it still serves the client.
        return self._beginners.preferred_node(session_id)
