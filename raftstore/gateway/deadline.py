"""The deadline of the gate, and why it may move.

The gate is an eBPF filter that drops the data path's packets after a deadline (`raftstore/gate.py`). It works while the
process is dead or hangs. Only `GateDeadline.advance` moves the deadline on. Ten times a second a gateway does this:

1. It reads the end of its node's lease. The node has applied all that stands before that lease in the log.
2. It finds the clients that are in its data path, but do not belong to this node. They must leave.
3. It gives both to `cleared`, which returns the newest lease for which all those clients have left.
4. It gives that lease to `advance`.

**Why the deadline may move to the end of that lease.** Whatever took a client away stands before the lease in the log,
or behind it. If it stands before, step 2 has found the client, and it has left. If it stands behind, either this
gateway has released the client first, or the others wait for the end of this very lease, when the gate shuts. This
needs step 1 to come before step 2.

**Why a client that is found later need not be waited for.** The node had applied all that stands before the renewal in
the log when the gateway read the lease. So whatever takes that client away stands behind the renewal, and the other
gateways wait for the end of this very lease before they serve it. The client holds back the later leases only.

So the gate stays open while clients leave without a pause, as long as each one leaves before the lease ends that the
gate has. That leaves each of them about two thirds of `timing.lease_ttl_ms`.

**With a short lease** the deadline is the earlier of two ends, and moves with each promise of the voters. A client that
is found later holds back only the later *logged* leases, because the others wait for the logged one or for its early
end. So the gate goes on with the short lease until the logged lease of the cleared look is over, unless that was ended
early (`GatewayApi.until_ns_within`).

**A warm standby** holds its gate shut (`standby.py`). The same steps then move a deadline that only probes have. Its
clients came without belonging to this node, so a look from before the end of the hold says nothing about them.

**Without a gate** the same steps tell what this gateway has released, and its report tells that to the others.

**A bypassed gate counts as none.** If a foreign program stays ahead of it, the gateway goes on as one without a gate.
Nothing can stop packets that such a program accepts. So the aim is that nobody relies on the gate any longer:

1. In one step `has_gate` becomes false and `guarded_ns` 0. From then on no client is installed until the shared table
   says so (`is_reported`), and a client stays only while the node acts for it. So even a gateway that is cut off, and
   cannot report, releases its clients when its lease ends. It never resigns, and says goodbye only when empty.
2. The report passes through the log. A takeover that stands before it has ended this node's lease, so step 1 removes
   those clients. Behind it, `ownership/ungated.py` allows none without an operator's order.
3. The report claims no release until a later look has found it. While the gate is held shut there is no such look, so
   the warm clients have left by then.

A process that dies before step 2 leaves a gate on which the others rely. No gate can do better, because a foreign
program can also go first after that death.

**The way back** needs no wait. The deadline has moved by the usual steps all along, so the gate is right as soon as it
runs first. Only then does the report say that there is one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Generic, NamedTuple, TypeVar

from raftstore.errors import InvalidArgument
from raftstore.gate import FOR_GOOD, Gate, GateError
from raftstore.gateway.closures import ClosureLog
from raftstore.gateway.user_space import UserSpaceGate
from raftstore.status import GatewayStatus
from raftstore.store.gateway_api import GatewayApi, LoggedLease
from raftstore.system.clock import SystemClock

GateOpener = Callable[[str], Gate]
GateChoice = GateOpener | UserSpaceGate | None
Seen = TypeVar("Seen")

log = logging.getLogger("raftstore.gateway")


class Observation(NamedTuple):
    """What a gateway has read before it looked for clients that must leave. A hook reads no table."""

    lease_until_ns: int
    table_version: int = 0
    clients_sum: str = ""
    logged: LoggedLease | None = None


class Departures(Generic[Seen]):
    """The clients that must leave a data path. `Seen` is what a look has read first, such as the end of the lease."""

    def __init__(self) -> None:
        self._checks = 0
        self._last_seen: Seen | None = None
        # For each client the number of the last look that did not find it, and what that look has read.
        self._before: dict[str, tuple[int, Seen | None]] = {}
        self.overdue: list[str] = []  # the clients that hold the gate back, because they were found first
        self.checks_without_progress = 0  # how many looks in a row have found that none of these has left

    def check(self, seen: Seen, must_leave: Iterable[str]) -> Seen | None:
        """Take note of a look. Returns what the newest look has read whose clients have all left, or None."""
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
        """Begin anew to count the looks without progress."""
        self.checks_without_progress = 0


class GateDeadline:
    """The gate of one gateway, if it has one, and how far that may open."""

    def __init__(self, store: GatewayApi, open_gate: GateChoice) -> None:
        node = store.node
        if isinstance(open_gate, UserSpaceGate) and open_gate.node is not node:
            raise InvalidArgument("gate", f"was made for another node; give {node.node_id} a UserSpaceGate of its own")
        self._node = node
        self._store = store
        self.open_gate = open_gate
        self.gate: Gate | None = None
        # What an earlier run has left in the kernel, if this one has no gate. Only `raftstore run` looks for it. A test
        # cluster may have a node of the same name, and must not open the gate of a lost gateway on this machine.
        self.old_gate: Gate | None = None
        self._why_bypassed: str | None = None  # as of the last `follow_bypass`
        self.guarded_ns = 0  # the end of the last lease for which the gate was open, or 0 if it never was
        self.departures: Departures[Observation] = Departures()
        self._pass_probes: Callable[[int], None] | None = None  # gets the deadline while the gate is held shut
        self._probes_until_ns = 0
        self._closures = ClosureLog(node.node_id)
        self._has_clients = False  # as of the last `watch_closures`

    @property
    def has_gate(self) -> bool:
        """Whether the packets stop by themselves when the lease ends."""
        return self.gate is not None and self._why_bypassed is None

    @property
    def is_in_kernel(self) -> bool:
        """Whether there is a gate that also stops the packets which the data path has accepted already."""
        return self.has_gate and not isinstance(self.gate, UserSpaceGate)

    @property
    def wants_kernel_gate(self) -> bool:
        """Whether `take_gate` gets such a gate, if it succeeds. One that is bypassed does not count."""
        is_of_kernel = self.open_gate is not None and not isinstance(self.open_gate, UserSpaceGate)
        return is_of_kernel and self._why_bypassed is None

    async def take_gate(self) -> None:
        """Get the gate. The node must run, because only the holder of its lock may touch the data path."""
        node_id = self._node.node_id
        self._node.table()  # raises Unavailable if the node does not run
        if self.open_gate is None:
            self._store.declare_no_gate()
            return
        if isinstance(self.open_gate, UserSpaceGate):
            self.gate = self.open_gate
            return
        if self.gate is not None:
            return  # from a start that has failed
        try:
            self.gate = await asyncio.to_thread(self.open_gate, node_id)
        except GateError as problem:
            advice = "Without a gate (--no-gate), others take its clients over only when an operator orders it"
            raise GateError(f"{node_id} cannot be a gateway, because {problem}. {advice}") from None

    def inherit(self) -> None:
        """Go on with the deadline that the process before this one has left, so that its clients notice nothing."""
        self.guarded_ns = 0  # A start that has failed has shut the gate.
        if self.gate is None:
            return
        if self.gate.deadline_ns == FOR_GOOD:
            self.gate.shut()  # That process had no gate. So its clients must prove to be ours.
        elif self.gate.deadline_ns > SystemClock.now_ns():
            self.guarded_ns = self.gate.deadline_ns  # It has ended a moment ago.

    def follow_bypass(self) -> None:
        """Count as a gateway without a gate while a foreign program stays ahead of it. Call this before each look."""
        why: str | None = getattr(self.gate, "why_bypassed", None)  # A user's stand-in for `Gate` may not have it.
        previous, self._why_bypassed = self._why_bypassed, why
        if why is not None and previous is None:
            self.guarded_ns = 0
            self._store.declare_no_gate()
            self._store.report.note_clean(0, "")  # A checksum from an earlier bypass says nothing about today.
            log.error("%s goes on without a gate, because %s", self._node.node_id, why)
        elif why is None and previous is not None:
            self._store.declare_no_gate(lacks_gate=False)
            log.info("the gate of %s runs first again", self._node.node_id)

    def warnings(self) -> list[str]:
        """Report a bypassed gate. Any thread may ask."""
        why = self._why_bypassed
        effect = "Others take over from it only on an operator's order. Make that program attach last"
        return [] if why is None else [f"it has no gate, because {why}. {effect}"]

    def watch_closures(self, *, has_clients: bool) -> None:
        """Record whether the deadline has passed while the gateway had clients. Call this at each look."""
        self._has_clients = has_clients
        self._note_deadline()

    def _note_deadline(self) -> None:
        if self.gate is not None:
            is_guarding = self._has_clients and self.has_gate
            self._closures.note(self._store.now_ns(), self.gate.deadline_ns, has_clients=is_guarding)

    def status(self) -> GatewayStatus:
        """Report the closures of the last hour. Any thread may ask."""
        return {} if self.gate is None else {"gate_closures": self._closures.summary(self._store.now_ns())}

    def cleared(self, seen: Observation, must_leave: Iterable[str]) -> Observation | None:
        """Return the newest look whose clients have all left, or None. Those found later do not hold it back."""
        return self.departures.check(seen, must_leave)

    def advance(self, cleared: Observation) -> None:
        """Move the deadline to the end of the lease of a look that `cleared` has returned.

        If this run has no gate, the one of an earlier run opens for good. By then the shared table says that this node
        has no gate. So nobody takes its clients over any more without an operator's order. Those that were taken over
        before are in the data path no more.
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
        """Shut the gate, and keep it shut until `end_hold`. Meanwhile `pass_probes` gets the deadline."""
        assert self.gate is not None
        self._pass_probes = pass_probes
        self._move_probes(self.gate.deadline_ns)
        self.gate.shut()
        self._note_deadline()
        self.guarded_ns = 0

    def end_hold(self) -> None:
        """Let the gate open again, when a later look has found that all in the data path belongs to this node."""
        self.departures = Departures()
        self._move_probes(0)
        self._pass_probes = None

    def _move_probes(self, until_ns: int) -> None:
        assert self._pass_probes is not None
        self._probes_until_ns = until_ns
        self._pass_probes(until_ns)

    def why_shut(self) -> str | None:
        """Return a sentence if the gate lets no packet pass, or None. That of a warm standby passes probes."""
        if self.gate is None or self._store.now_ns() < max(self.gate.deadline_ns, self._probes_until_ns):
            return None
        return "its gate is shut, and opens when the node has a lease and all clients that it has lost are released"
