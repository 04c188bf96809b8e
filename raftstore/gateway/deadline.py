"""The gate's deadline, and why it is safe to advance it.

The gate is an eBPF filter that drops the data path's packets after a deadline (`raftstore/gate/__init__.py`). It works
even if the process has crashed or hangs. Only `GateDeadline.advance` extends the deadline. Ten times a second,
and after each renewal, a gateway runs this check:

1. It reads the expiry time of its node's lease. The node has applied everything that precedes that lease in the log.
2. It finds the clients that are in its data path, but do not belong to this node. These must be removed.
3. It passes both to `cleared`, which returns the newest lease for which all such clients have been removed.
4. It passes that lease to `advance`.

**Why the deadline may advance to that lease's expiry.** Any log entry that took a client away either precedes the lease
or follows it. If it precedes the lease, step 2 found the client, and the client has been removed. If it follows, either
this gateway released the client first, or the others wait for this very lease to expire, which is when the gate closes.
This argument requires step 1 to come before step 2.

**Why a client that is found later does not block that lease.** When the gateway read the lease, the node had applied
everything that precedes the renewal in the log. So whatever takes that client away follows the renewal, and the other
gateways wait for this very lease to expire before they serve it. The client blocks only later leases.

The gate therefore stays open during a continuous stream of departures, as long as each client is removed before the
gate's current lease expires. That gives each one about two thirds of `timing.lease_ttl_ms`.
A client that cannot be removed closes the gate for all, because the gate cannot tell its packets from the others'.

**With a short lease,** the deadline is the earlier of two expiry times, and advances with each promise from the voters.
A client that is found later blocks only later *logged* leases, because the others wait for the logged lease to expire
or to be ended early. So the gate keeps following the short lease until the logged lease of the cleared check expires,
unless that lease was ended early (`GatewayApi.until_ns_within`).

**A warm standby** holds its gate closed (`standby.py`). The same steps then advance a deadline that applies only to
probes. Its clients were added without belonging to this node, so a check made before the hold ended says nothing about
them.

**Without a gate,** the same steps determine what this gateway has released, and its report passes that on to the
others.

**A bypassed gate counts as no gate.** If a third-party program keeps running ahead of it, the gateway continues as if
it had none. Nothing can block the packets that such a program accepts, so the goal is to stop everyone from relying on
the gate:

1. `has_gate` becomes false and `guarded_ns` becomes 0 in one step. From then on, no client is installed until the
   shared table reflects this (`is_reported`), and a client stays only while the node acts for it. So even a partitioned
   gateway, which cannot report, releases its clients when its lease expires. It never resigns, and announces that it
   is leaving only when its data path is empty.
2. The report goes through the log. A takeover that precedes it has ended this node's lease, so step 1 removes those
   clients. After it, `ownership/ungated.py` allows no takeover without an operator's order.
3. The report claims no release until a later check has confirmed it. No such check happens while the gate is held
   closed, so the warm clients are gone by then.

A process that dies before step 2 leaves a gate that the others still rely on. No gate can do better, because a
third-party program could just as well jump ahead after the crash.

**Recovery** needs no delay. The deadline has been advancing by the usual steps all along, so the gate is correct as
soon as it runs first again. Only then does the report say that there is a gate.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from raftstore.errors import InvalidArgument
from raftstore.gate import FOR_GOOD, Gate, GateError
from raftstore.gateway.user_space import UserSpaceGate
from raftstore.node.gateway_api import GatewayApi, LoggedLease
from raftstore.status import GateClosures, GatewayStatus
from raftstore.system.bpf import ConfinedError
from raftstore.system.clock import SystemClock

GateOpener = Callable[[str], Gate]
GateChoice = GateOpener | UserSpaceGate | None

log = logging.getLogger("raftstore.gateway")

CLOSURES_WINDOW_NS = 3_600 * 10**9  # how far back the status looks
CLOSURES_MAX = 10_000  # Older ones are forgotten even within the window.

_NS_PER_MS = 1_000_000


class Observation(NamedTuple):
    """The state that a gateway read before checking for clients to remove. A hook does not read the table."""

    lease_until_ns: int
    table_version: int = 0
    clients_sum: str = ""
    logged: LoggedLease | None = None


class Departures[Seen]:
    """The clients to remove from a data path. `Seen` is what a check reads first, such as the lease's expiry."""

    def __init__(self) -> None:
        self._checks = 0
        self._last_seen: Seen | None = None
        # For each client, the number of the last check that did not find it, and what that check read.
        self._before: dict[str, tuple[int, Seen | None]] = {}
        self.overdue: list[str] = []  # the clients that block the deadline, because they were found first
        self.checks_without_progress = 0  # consecutive checks in which none of these was removed

    def check(self, seen: Seen, must_leave: Iterable[str]) -> Seen | None:
        """Record a check. Returns what was read by the newest check whose clients are all gone, or None."""
        previous = self._checks, self._last_seen
        self._before = {client: self._before.get(client, previous) for client in must_leave}
        self._checks += 1
        self._last_seen = seen
        oldest, cleared = min(self._before.values(), key=lambda check: check[0], default=(self._checks, seen))
        overdue = sorted(client for client, (number, _) in self._before.items() if number == oldest)
        is_stuck = bool(overdue) and overdue == self.overdue
        self.checks_without_progress = self.checks_without_progress + 1 if is_stuck else 0
        self.overdue = overdue
        return cleared

    def reset_stall_count(self) -> None:
        """Restart the count of checks without progress."""
        self.checks_without_progress = 0


class GateDeadline:
    """A gateway's gate, if it has one, and how long it may stay open."""

    def __init__(self, store: GatewayApi, open_gate: GateChoice) -> None:
        node = store.node
        if isinstance(open_gate, UserSpaceGate) and open_gate.node is not node:
            raise InvalidArgument("gate", f"belongs to another node; give {node.node_id} its own UserSpaceGate")
        self._node = node
        self._store = store
        self.open_gate = open_gate
        self.gate: Gate | None = None
        # The gate that a previous run left in the kernel, if this run has none. Only `raftstore run` looks for it,
        # because a test cluster may have a node with the same name, and must not open a lost gateway's gate on this
        # machine.
        self.old_gate: Gate | None = None
        self._why_bypassed: str | None = None  # as of the last `follow_bypass`
        self.guarded_ns = 0  # the expiry of the last lease for which the gate was open, or 0 if it never was
        self.departures: Departures[Observation] = Departures()
        self._pass_probes: Callable[[int], None] | None = None  # receives the deadline while the gate is held closed
        self._probes_until_ns = 0
        self._closures = ClosureLog(node.node_id)
        self._has_clients = False  # as of the last `watch_closures`

    @property
    def has_gate(self) -> bool:
        """Whether forwarding stops automatically when the lease expires."""
        return self.gate is not None and self._why_bypassed is None

    @property
    def is_in_kernel(self) -> bool:
        """Whether there is a gate that also blocks packets that the data path has already accepted."""
        return self.has_gate and not isinstance(self.gate, UserSpaceGate)

    @property
    def wants_kernel_gate(self) -> bool:
        """Whether `take_gate` gets such a gate, if it succeeds. One that is bypassed does not count."""
        is_of_kernel = self.open_gate is not None and not isinstance(self.open_gate, UserSpaceGate)
        return is_of_kernel and self._why_bypassed is None

    async def take_gate(self) -> None:
        """Acquire the gate. The node must be running, because only the holder of its lock may touch the data path."""
        node_id = self._node.node_id
        self._node.table()  # raises Unavailable if the node is not running
        if self.open_gate is None:
            self._store.declare_no_gate()
            return
        if isinstance(self.open_gate, UserSpaceGate):
            self.gate = self.open_gate
            return
        if self.gate is not None:
            return  # left over from a failed start
        try:
            self.gate = await asyncio.to_thread(self.open_gate, node_id)
        except ConfinedError as problem:  # The remedy is one option, so nobody should give up failover for it.
            raise GateError(f"{node_id} cannot be a gateway, because {problem}") from None
        except GateError as problem:
            advice = "Without a gate (--no-gate), others take over its clients only at an operator's request"
            raise GateError(f"{node_id} cannot be a gateway, because {problem}. {advice}") from None

    def inherit(self) -> None:
        """Keep the deadline left by the previous process, so that its clients are not interrupted."""
        self.guarded_ns = 0  # A failed start has closed the gate.
        if self.gate is None:
            return
        if self.gate.deadline_ns == FOR_GOOD:
            self.gate.shut()  # That process had no gate, so its clients must first be verified as ours.
        elif self.gate.deadline_ns > SystemClock.now_ns():
            self.guarded_ns = self.gate.deadline_ns  # That process exited moments ago.

    def follow_bypass(self) -> None:
        """Act as an ungated gateway while a third-party program bypasses the gate. Call this before each check."""
        why: str | None = getattr(self.gate, "why_bypassed", None)  # A user's stand-in for `Gate` may not have it.
        previous, self._why_bypassed = self._why_bypassed, why
        if why is not None and previous is None:
            self.guarded_ns = 0
            self._store.declare_no_gate()
            self._store.report.note_clean(0, "")  # A checksum from an earlier bypass says nothing about this one.
            log.error("%s continues without a gate, because %s", self._node.node_id, why)
        elif why is None and previous is not None:
            self._store.declare_no_gate(lacks_gate=False)
            log.info("the gate of %s runs first again", self._node.node_id)

    def warnings(self) -> list[str]:
        """Report a bypassed gate. Thread-safe."""
        why = self._why_bypassed
        effect = "Others take over from it only at an operator's request. Make that program attach last"
        return [] if why is None else [f"it has no gate, because {why}. {effect}"]

    def watch_closures(self, *, has_clients: bool) -> None:
        """Record whether the deadline has passed while the gateway had clients. Call this on each check."""
        self._has_clients = has_clients
        self._note_deadline()

    def _note_deadline(self) -> None:
        if self.gate is not None:
            is_guarding = self._has_clients and self.has_gate
            self._closures.note(self._store.now_ns(), self.gate.deadline_ns, has_clients=is_guarding)

    def status(self) -> GatewayStatus:
        """Report the closures of the last hour. Thread-safe."""
        return {} if self.gate is None else {"gate_closures": self._closures.summary(self._store.now_ns())}

    def cleared(self, seen: Observation, must_leave: Iterable[str]) -> Observation | None:
        """Return the newest observation whose clients are all gone, or None. Clients found later do not block it."""
        return self.departures.check(seen, must_leave)

    def advance(self, cleared: Observation) -> None:
        """Advance the deadline to the lease expiry in an observation that `cleared` returned.

        If this run has no gate, a gate left by a previous run is opened permanently. By then the shared table says that
        this node has no gate, so its clients are no longer taken over without an operator's order. Clients that were
        taken over earlier are no longer in the data path.
        """
        until_ns = cleared.lease_until_ns
        if self._pass_probes is not None:
            self._move_probes(max(until_ns, self._probes_until_ns))
            return
        if self.gate is not None:
            by_promises_ns = self._store.until_ns_within(cleared.logged) if until_ns and cleared.logged else 0
            self.gate.open_until(max(until_ns, by_promises_ns, self.gate.deadline_ns), cleared.table_version)
            self._note_deadline()
        if self.has_gate:
            self.guarded_ns = until_ns or self.guarded_ns
            return
        self._store.report.note_clean(until_ns, cleared.clients_sum)
        if self.old_gate is not None and self._store.report.is_known(has_gate=False) and until_ns:
            self.old_gate.open_until(FOR_GOOD)
            self.old_gate = None

    def hold_shut(self, pass_probes: Callable[[int], None]) -> None:
        """Close the gate and keep it closed until `end_hold`. Meanwhile `pass_probes` receives the deadline."""
        assert self.gate is not None
        self._pass_probes = pass_probes
        self._move_probes(self.gate.deadline_ns)
        self.gate.shut()
        self._note_deadline()
        self.guarded_ns = 0

    def end_hold(self) -> None:
        """Let the gate reopen once a later check finds that every client in the data path belongs to this node."""
        self.departures = Departures()
        self._move_probes(0)
        self._pass_probes = None

    def _move_probes(self, until_ns: int) -> None:
        assert self._pass_probes is not None
        self._probes_until_ns = until_ns
        self._pass_probes(until_ns)

    def why_shut(self) -> str | None:
        """Return why the gate blocks all packets, or None. A warm standby's gate still passes probes."""
        if self.gate is None or self._store.now_ns() < max(self.gate.deadline_ns, self._probes_until_ns):
            return None
        return "its gate is closed, and opens once the node has a lease and has released all clients that it lost"


class Closure(NamedTuple):
    """An interval during which the gate was closed. An ongoing closure ends at the latest check."""

    start_ns: int
    end_ns: int


class ClosureLog:
    """Records when a gate was closed while it had clients, for `raftstore status`. Any thread may call `summary`.

    A paused process cannot observe its gate closing, so closures are computed from the gate's deadline rather than by
    sampling its state. No safety guarantee depends on this class.
    """

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._closures: deque[Closure] = deque(maxlen=CLOSURES_MAX)
        self._serves_until_ns = 0  # the deadline at the last check, if the gate was open for clients then
        self._is_shut = False  # whether the newest closure is ongoing

    def note(self, now_ns: int, deadline_ns: int, *, has_clients: bool) -> None:
        """Record the gate's deadline, on each check and whenever it advances.

        A closure starts when the deadline passes. It ends when the gate opens, when the last client has left, or when
        the gateway closes the gate deliberately, which sets the deadline to 0.
        """
        is_open = now_ns < deadline_ns
        if 0 < self._serves_until_ns <= now_ns:
            self._closures.append(Closure(self._serves_until_ns, now_ns))
            self._is_shut = True
        self._serves_until_ns = deadline_ns if is_open and has_clients else 0
        if not self._is_shut:
            return
        closure = self._closures[-1] = self._closures[-1]._replace(end_ns=now_ns)
        if is_open or not has_clients or not deadline_ns:
            self._is_shut = False
            shut_ms = (closure.end_ns - closure.start_ns) // _NS_PER_MS
            log.warning("the gate of %s was closed for %d ms while it had clients", self._node_id, shut_ms)

    def summary(self, now_ns: int) -> GateClosures:
        """Return the closures of the last hour. One that started earlier is clipped to that hour."""
        since_ns = now_ns - CLOSURES_WINDOW_NS
        recent = [closure for closure in self._closures.copy() if closure.end_ns > since_ns]
        lengths_ms = [(closure.end_ns - max(closure.start_ns, since_ns)) // _NS_PER_MS for closure in recent]
        return {
            "count": len(recent),
            "total_ms": sum(lengths_ms),
            "longest_ms": max(lengths_ms, default=0),
            "last_ago_ms": max(0, now_ns - recent[-1].end_ns) // _NS_PER_MS if recent else None,
        }
