"""Callers on every node and packets on the data path: the load that gateways would put on the cluster.

Callers know only the results that they have received, so some use a stale version, some contact the wrong node, and
some send concurrent requests. A node sends a packet for a session if `owns()` is true at that instant. The history
records the packet with its epoch.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any

from jepsen_like.history import BINDS
from jepsen_like.history_values import session_value
from jepsen_like.sim.callers.call_watch import Ended, watch
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.core.proposals import Request
from raftstore.errors import InvalidArgument, OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.node.calls.call import Commit, Wait
from raftstore.node.node import Node
from raftstore.ownership import to_session
from raftstore.protocol import ops
from raftstore.system.unique import view_of
from raftstore.types import Binding, OpId, Reason, Session, SessionState, Table

TIMEOUTS_MS = (None, None, None, 20, 100, 400)
ASKED_AGAIN_MS = (50, 400, 3_000)  # how long after OutcomeUnknown a caller queries the outcome
SHORT_TTL_MS = 4_500  # a session with less time left may expire while its callers are still trying
RETURNS = 5  # how many requests callers make for a session around its expiry
NO_SLOT = -1  # for a session that does not belong to the callers

Call = Callable[[], Awaitable[Session]]
Taken = Callable[[OpId, int, str], None]  # the operation's id, deadline and session
Done = Callable[[str, str | None, Session | None], None]  # outcome, reason and session


class Known:
    """What the callers know about one session."""

    __slots__ = ("ended_at", "generation", "minted", "session", "slot")

    def __init__(self, slot: int) -> None:
        self.slot = slot
        self.generation = 0
        self.minted: str | None = None  # the session id, if the node chose it
        self.session: Session | None = None
        self.ended_at = 0  # the version at which the session ended, if callers want to revive it

    @property
    def key(self) -> str:
        return self.minted or f"s{self.slot}-{self.generation}"

    def learn(self, session: Session) -> None:
        if session.session_id != self.key or session.state_version <= self.ended_at:
            return
        if self.session is None or session.state_version > self.session.state_version:
            self.session = session

    def ended(self, again_at: int = 0) -> None:
        """Record that the session ended. Callers switch to a new id, or revive it if `again_at` gives its version."""
        self.session, self.ended_at = None, again_at
        if not again_at:
            self.generation += 1
            self.minted = None


class SimLoad:
    """All callers of a run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.plan = world.plan
        self.known = [Known(slot) for slot in range(world.plan.keys)]
        self.begun = 0
        self.on_arrival: Callable[[Process, Known, Random], object] = lambda process, known, rng: None
        self._waiting: dict[int, tuple[Process, str]] = {}  # the process and the request, by caller
        self._free: list[int] = []
        self._processes = 0
        self._bindings = 0
        self._values_rng = Random(f"values:{world.plan.seed}:callers")

    # --- choosing requests -----------------------------------------------------------------------------------
    def act(self, salt: int) -> None:
        """Have one caller make a request."""
        rng = Random(salt)
        process = self.any_node(rng)
        if process is None:
            return
        known = rng.choice(self.known)
        arrival_rng = Random(f"arrival:{salt}")  # Independent of the rest of the run.
        if arrival_rng.random() < self.plan.arrivals and (known.session is not None or not self.plan.is_sticky):
            self.on_arrival(process, known, arrival_rng)
            return
        session = known.session
        if session is None:
            kind = "create" if rng.random() < 0.8 else rng.choice(("get", "reattach", "failover"))
            if known.ended_at and kind == "create":
                kind = rng.choice(("create", "revive"))
            self.do(process, known, kind, rng)
            return
        kind = self._choose(session, rng)
        if kind == "race":
            self._race(known, rng)
        elif kind == "rejoin":
            self._at_owner(known, "reattach", rng)
        else:
            self._place(process, known, kind, rng)

    def _choose(self, session: Session, rng: Random) -> str:
        by_state: dict[SessionState, dict[str, float]] = {
            SessionState.ATTACHED: {"reattach": 3, "detach": 1, "renew": 1, "migrate": 3, "failover": 1, "race": 1},
            SessionState.RECOVERING: {"reattach": 4, "migrate": 1, "failover": 1, "race": 1, "rejoin": 4},
            SessionState.FROZEN: {"resume": 4, "reattach": 1, "failover": 2, "race": 1, "detach": 1},
        }
        likely = {"get": 2, "get-local": 1, "terminate": 0.3, **by_state.get(session.state, {"reattach": 1})}
        if self.plan.has_values:
            likely["set_value"] = 1.5
        weights = [likely[kind] * self.plan.op_weights.get(kind, 1.0) for kind in likely]
        if not any(weights):
            return "get"
        return rng.choices(list(likely), weights)[0]

    def _place(self, process: Process, known: Known, kind: str, rng: Random) -> None:
        """Choose the node to ask. This is usually the owner, because most operations are restricted to it."""
        session = known.session
        assert session is not None
        if kind == "failover":
            self.take_over(process, known, rng, 0, 0)
        elif kind in ("get", "get-local") or rng.random() < 0.2:
            self.do(process, known, kind, rng)
        else:
            self._at_owner(known, kind, rng)

    def _at_owner(self, known: Known, kind: str, rng: Random) -> None:
        session = known.session
        owner = None if session is None else self.world.running(session.owner)
        process = owner or self.any_node(rng)
        if process is not None:
            self.do(process, known, kind, rng)

    def _race(self, known: Known, rng: Random) -> None:
        """Have two nodes request the same session at the same time."""
        for kind in rng.choice((("reattach", "failover"), ("failover", "failover"), ("reattach", "reattach"))):
            process = self.any_node(rng)
            if process is not None:
                self.do(process, known, kind, rng)

    def take_over(self, process: Process, known: Known, rng: Random, tries: int, spacing_ms: int) -> None:
        """Request a failover and retry while it fails, for example because the owner's lease is still valid.

        If the session is missing from a restored cluster, create it there.
        """
        key = known.key

        def again() -> None:
            session, next_process = known.session, self.any_node(rng)
            if known.key != key or self.world.is_ending or (session is None and not self.world.clusters_lost):
                return
            if next_process is None or (session is not None and next_process.node_id == session.owner):
                next_process = process if process in self.world.serving() else None
            if next_process is not None:
                self.take_over(next_process, known, rng, tries - 1, spacing_ms)

        def reported(kind: str, reason: str | None) -> None:
            if tries and kind != "ok":
                self.world.later(int(rng.uniform(0.2, 1.8) * spacing_ms * MS), again)

        if known.session is not None or self.world.clusters_lost:
            self.do(process, known, "create" if known.session is None else "failover", rng, then=reported)

    def any_node(self, rng: Random) -> Process | None:
        able = self.world.serving()
        return rng.choice(able) if able else None

    def keep_one_client(self, process: Process) -> None:
        """Ensure that the gateways end up with a client. This load has no gateways."""

    def unserved(self, table: Table) -> list[str]:
        """Describe the gateway clients that are served incorrectly according to the table. This load has none."""
        return []

    def require_all_settled(self, members: Sequence[Process]) -> None:
        """Check that these nodes have forgotten no session. Only hosts promise that."""

    def come_to_rest(self) -> None:
        """Stop anything that would keep changing sessions forever. Nothing in this load does."""

    def waiting(self) -> list[str]:
        """Return the requests that are still pending in running processes."""
        return [what for process, what in self._waiting.values() if not process.life.is_dead]

    # --- one operation ---------------------------------------------------------------------------------------
    def do(
        self,
        process: Process,
        known: Known,
        kind: str,
        rng: Random,
        *,
        then: Callable[[str, str | None], None] = lambda kind, reason: None,
        to: str | None = None,
    ) -> None:
        """Send one operation to a node, and record the request and the result in the history."""
        call, value = self._build(process, known, kind, rng, to)
        taken, noted = self.note_call(process, known, kind, value, rng)

        def done(outcome: str, reason: str | None, session: Session | None) -> None:
            noted(outcome, reason, session)
            if outcome == "ok" and session is not None and kind in BINDS and session.state is SessionState.ATTACHED:
                self.bound(process, session)
            then(outcome, reason)

        leaves = rng.random() < self.plan.clients_leave and kind not in ("get", "get-local")
        process.loop.run(self._start, process, kind, call, taken, done, rng.expovariate(1 / 15) if leaves else None)

    def note_call(
        self, process: Process, known: Known, kind: str, value: dict[str, Any], rng: Random
    ) -> tuple[Taken, Done]:
        """Record a request in the history. Return the callbacks for its submission and its completion."""
        number, key = self._take_process(), value.pop("session_id", known.key)
        invoke = self.world.record(number, "invoke", kind, key=key, value=value, node=process.node_id)
        self.begun += 1
        self._waiting[number] = process, f"{kind} {key} at {process.name}"
        op_ids: list[OpId] = []
        snapshots = _snapshots_installed(process)

        def taken(op_id: OpId, deadline_ms: int, session_id: str) -> None:
            if kind == "create" and self.plan.is_sticky:
                known.minted = invoke["key"] = session_id
            if kind != "migrate":  # a migration is several operations, each with its own deadline
                op_ids.append(op_id)
                value["deadline_ms"] = deadline_ms
                value["op_id"] = op_id_text(op_ids[0])

        def done(outcome: str, reason: str | None, session: Session | None) -> None:
            self._note(known, session, reason, rng)
            reported = None if session is None else session_value(session)
            if reported is not None and self.plan.has_values and _snapshots_installed(process) > snapshots:
                reported["from_snapshot"] = True  # possibly, at least
            result: Any = reported if outcome == "ok" else {"reason": reason, "session": reported}
            more = {"error": reason} if reason else {}
            self.world.record(number, outcome, kind, key=invoke["key"], value=result, node=process.node_id, **more)
            if outcome != "info":
                self._free.append(number)
            elif op_ids:
                for after_ms in ASKED_AGAIN_MS:
                    self.world.later(after_ms * MS, self._ask_again, process, op_ids[0], invoke["key"])
            if outcome == "ok" and session is not None and kind in ("create", "revive", "renew"):
                self.expiry(process, known, session, rng)
            del self._waiting[number]

        return taken, done

    def noted(self, process: Process, rng: Random) -> Node:
        """Return a wrapper of the process's node that records a program's operations in the history.

        For an `attach`, each step is recorded.
        """
        node = view_of(process.node)

        def note(op: ops.Operation, fields: tuple[Any, ...]) -> tuple[Taken, Done]:
            asked: dict[str, Any] = {field.name: value for field, value in zip(op.fields, fields, strict=True)}
            binding = asked["binding"]
            asked |= {"binding": None if binding is None else binding.transport_id, "timeout_ms": None}
            asked |= _value_field(asked.pop("value", None))
            return self.note_call(process, self.known_as(asked["session_id"]), kind_of(op), asked, rng)

        async def ask(op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int | None) -> Session:
            if op is ops.attach:
                return await Node._do(node, op, fields, timeout_ms)
            return await observe(process, op.name, lambda: process.node._do(op, fields, timeout_ms), *note(op, fields))

        def note_step(wait: Wait) -> Ended | None:
            if not isinstance(wait, Commit):
                return None
            return observe_commit(process, wait.request, *note(wait.request.op, _as_passed(wait.request)))

        node._do = ask  # type: ignore[method-assign]
        vars(node)["on_call"] = [lambda call: watch(call, note_step)]
        return node

    def bound(self, process: Process, session: Session) -> None:
        """Start serving the client, because the program has learned that the session is bound at its node."""
        process.gateway.begin(session.session_id, session.epoch)

    def _start(
        self, process: Process, kind: str, call: Call, taken: Taken, done: Done, leaves_after_ms: float | None
    ) -> None:
        is_write = kind not in ("get", "get-local")
        task = process.loop.create_task(perform(process, kind, call, taken if is_write else None, done))
        if leaves_after_ms is not None:
            process.loop.call_later(leaves_after_ms / 1000, task.cancel)

    def _ask_again(self, process: Process, op_id: OpId, key: str) -> None:
        """After OutcomeUnknown, ask the same process for the outcome of the operation."""
        if process not in self.world.serving():
            return
        reported: dict[str, Any] = {}
        process.loop.run(lambda: reported.update(process.node.outcome(op_id) or {}))
        if reported:
            value = {"op_id": op_id_text(op_id), "outcome": reported["outcome"]}
            self.world.record("observer", "info", "outcome", key=key, value=value, node=process.node_id)

    def _take_process(self) -> int:
        if self._free:
            return self._free.pop(0)
        self._processes += 1
        return self._processes - 1

    def _note(self, known: Known, session: Session | None, reason: str | None, rng: Random) -> None:
        if session is not None:
            known.learn(session)
            is_newest = known.session in (None, session) and session.state_version >= known.ended_at
            if is_newest and session.state is SessionState.TERMINATED and session.session_id == known.key:
                wanted = self.plan.begins_again > 0 and rng.random() < self.plan.begins_again
                known.ended(session.state_version if wanted else 0)
        elif reason in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED):
            known.ended()
        elif reason == Reason.SESSION_NOT_FOUND and self.world.clusters_lost:
            known.session = None  # A restored cluster may lack the session, so it may be created again.

    def _build(
        self, process: Process, known: Known, kind: str, rng: Random, to: str | None
    ) -> tuple[Call, dict[str, Any]]:
        node, key, session = process.node, known.key, known.session
        version = known.ended_at or 1 if session is None else session.state_version
        if session is not None:
            node = node.asked_by("alice")  # This way the log has both named and anonymous operations.
        if rng.random() < 0.05:
            version = max(1, version + rng.choice((-1, 1)))
        timeout = rng.choice(TIMEOUTS_MS)
        binding: Binding | None = self.new_binding(rng)
        value: dict[str, Any] = {"timeout_ms": timeout}
        if kind in BINDS:
            if kind != "reattach" and rng.random() < 0.15:
                binding = None
            value["binding"] = None if binding is None else binding.transport_id
        if kind in ("create", "revive"):
            expected = {"expected_version": version} if kind == "revive" else {}
            value["ttl_ms"] = ttl = rng.choice((None, None, 4_000, 15_000))
            more: dict[str, Any] = {"ttl_ms": ttl, "policy": rng.choice((None, None, "deny")), **expected}
            more["value"] = self.new_value()
            value |= _value_field(more["value"])
            chosen = None if self.plan.is_sticky else key
            return lambda: node.create(chosen, binding=binding, timeout_ms=timeout, **more), value | expected
        if kind in ("get", "get-local"):
            consistency = "local" if kind == "get-local" else "linearizable"
            return lambda: node.get(key, consistency=consistency, timeout_ms=timeout), {}
        value["expected_version"] = version
        if kind == "migrate":
            value["to"] = target = to or rng.choice(self.world.node_ids)
            return lambda: node.migrate(key, expected_version=version, to=target, timeout_ms=timeout), value
        if kind == "renew":
            value["ttl_ms"] = ttl = rng.choice((None, 3_000, 30_000))
            return lambda: node.renew(key, expected_version=version, ttl_ms=ttl, timeout_ms=timeout), value
        if kind == "set_value":
            carried = self.new_value()
            value |= _value_field(carried)
            return lambda: node.set_value(key, expected_version=version, value=carried, timeout_ms=timeout), value
        if kind == "terminate":
            value["operator"] = operator = rng.random() < 0.5
            return lambda: node.terminate(key, expected_version=version, operator=operator, timeout_ms=timeout), value
        if kind == "detach":
            return lambda: node.detach(key, expected_version=version, timeout_ms=timeout), value
        method: Any = {"reattach": node.reattach, "resume": node.resume, "failover": node.failover}[kind]
        return lambda: method(key, expected_version=version, binding=binding, timeout_ms=timeout), value

    def new_binding(self, rng: Random) -> Binding:
        self._bindings += 1
        return Binding(f"t{self._bindings}", "udp", f"198.51.100.{rng.randrange(250)}:4500")

    def new_value(self) -> bytes | None:
        """Return a unique value, or occasionally None. In most runs it is always None."""
        if not self.plan.has_values or self._values_rng.random() < 0.2:
            return None
        self.world.reached["value"] += 1
        return f"key-{self._values_rng.getrandbits(48):x}".encode()

    # --- TTL expiry ------------------------------------------------------------------------------------------
    def expiry(self, process: Process, known: Known, session: Session, rng: Random) -> None:
        """Have some callers return just as their session expires."""
        if process.life.is_dead or process.core is None:
            return
        left_ms = session.expires_at_ms - process.core.cluster_clock.now_ms()
        if left_ms > SHORT_TTL_MS or rng.random() < 0.5:
            return
        for _ in range(RETURNS):
            self.world.later((left_ms + rng.randint(-10, 110)) * MS, self._come_late, known, session.session_id, rng)

    def _come_late(self, known: Known, session_id: str, rng: Random) -> None:
        session = known.session
        if session is None or session.session_id != session_id or self.world.is_ending:
            return
        owner = self.world.running(session.owner)
        if owner is not None:
            self.do(owner, known, rng.choice(("reattach", "renew", "detach")), rng)

    # --- node callbacks --------------------------------------------------------------------------------------
    def started(self, process: Process) -> None:
        """Handle a new process whose node is about to start."""
        self.plan_packet(process)

    def assigned(self, process: Process, session: Session) -> None:
        """Handle an `on_assigned` callback from this node."""
        if session.state is SessionState.ATTACHED:  # The node took it over automatically, or is keeping it.
            value = {"epoch": session.epoch, "state_version": session.state_version}
            self.world.record("observer", "ok", "confirmed", key=session.session_id, value=value, node=process.node_id)
        self.known_as(session.session_id).learn(session)
        self.adopt(process, session)

    def adopt(self, process: Process, session: Session) -> None:
        """Serve the session if it is attached. Otherwise, usually bind it."""
        known, rng, scheduler = self.known_as(session.session_id), process.rng, self.world.scheduler
        if session.state is SessionState.ATTACHED:
            self.bound(process, session)
        elif known.slot != NO_SLOT and rng.random() < 0.8 and not self.world.is_ending:
            kind = "resume" if session.state is SessionState.FROZEN else "reattach"
            delay = int(rng.expovariate(1 / 60) * MS)
            scheduler.at(scheduler.now + delay, self.do, process, known, kind, rng, life=process.life)

    def known_as(self, session_id: str) -> Known:
        """Return what callers know about the session, which is nothing unless it is one of theirs."""
        return next((known for known in self.known if known.key == session_id), Known(NO_SLOT))

    # --- the data path ---------------------------------------------------------------------------------------
    def send_packets(self, process: Process) -> None:
        """Call `owns()` once, send a packet if it returns true, and schedule the next packet."""
        known = process.rng.choice(self.known)
        epoch = process.node.owned_epoch(known.key)
        if epoch is not None and process.node.owns(known.key, epoch):
            value = {"epoch": epoch, "former": True} if process.life.is_cut_off else {"epoch": epoch}
            self.world.record("dataplane", "ok", "packet", key=known.key, value=value, node=process.node_id)
        if not self.world.is_over:
            self.plan_packet(process)

    def plan_packet(self, process: Process) -> None:
        scheduler = self.world.scheduler
        delay = int(process.rng.expovariate(self.plan.packets_per_s) * 1_000 * MS)
        scheduler.at(scheduler.now + delay, self.send_packets, process, life=process.life)


async def perform(process: Process, kind: str, call: Call, taken: Taken | None, done: Done) -> None:
    """Make one call and report its outcome."""
    with suppress(RaftstoreError, asyncio.CancelledError):
        await observe(process, kind, call, taken, done)


async def observe(process: Process, kind: str, call: Call, taken: Taken | None, done: Done) -> Session:
    """Like `perform`, but pass on the call's result or exception."""
    task = asyncio.current_task()
    if taken is not None:
        process.op_taken[task] = taken
    try:
        session = await call()
    except (Rejected, Unavailable, OutcomeUnknown, InvalidArgument, asyncio.CancelledError) as problem:
        _report(kind, done, problem)
        raise
    else:
        _report(kind, done, session)
        return session
    finally:
        process.op_taken.pop(task, None)


def observe_commit(process: Process, request: Request, taken: Taken, done: Done) -> Ended:
    """Do the same for a step of a call, and return what must get its outcome."""
    process.op_taken[request] = taken

    def ended(outcome: Any) -> None:
        process.op_taken.pop(request, None)
        _report(request.op.name, done, outcome if isinstance(outcome, BaseException) else to_session(outcome))

    return ended


def _report(kind: str, done: Done, outcome: Session | BaseException) -> None:
    refused = "info" if kind == "migrate" else "fail"
    match outcome:
        case Rejected():
            done(refused, str(outcome.reason), outcome.session)
        case Unavailable():
            done(refused, str(outcome.reason), None)
        case OutcomeUnknown():
            done("info", str(outcome.reason), None)
        case InvalidArgument():
            done("fail", f"INVALID_ARGUMENT: {outcome.field}", None)
        case BaseException():
            done("info", "CALLER_LEFT", None)
        case _:
            done("ok", None, outcome)


def _as_passed(request: Request) -> tuple[Any, ...]:
    """Return the request's fields without the default TTL, which its caller has not passed."""
    op, fields = request.op, request.fields
    if not op.ttl_at or request.additions != op.adding(ops.LASTING):
        return fields
    return (*fields[: op.ttl_at], None, *fields[op.ttl_at + 1 :])


def kind_of(op: ops.Operation) -> str:
    """Return an operation's name as shown in histories, where a value is just an argument."""
    return op.name.removesuffix("_with_value")


def _snapshots_installed(process: Process) -> int:
    return 0 if process.core is None else int(process.core.raft.snapshots_installed)


def _value_field(value: bytes | None) -> dict[str, str]:
    return {} if value is None else {"value": value.decode()}


def op_id_text(op_id: OpId) -> str:
    """Return an operation's id as shown in histories."""
    return f"{op_id.node_id}:{op_id.incarnation:016x}:{op_id.seq}"
