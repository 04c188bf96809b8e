"""The short lease, which a majority grants in memory. "Never two owners" depends on this file.

With `timing.short_lease_ms`, a node acts until either its logged lease (lease.py) or its short lease expires. The
logged lease can therefore be long, and outlast a stall of all disks. Other nodes need not wait for it when the node has
died, because the cluster ends it early. A logged lease is identified by the index of the entry that granted it.

1. A leaseholder sends *lease heartbeats* to all seats, naming its logged lease. They are called `pulse` on the wire
   (`LeaseHeartbeats`).
2. A voter answers with a *promise* not to withdraw for one short lease (`Voter`). With the promises of a majority, the
   leaseholder's short lease is measured from before it sent the heartbeat.
3. A voter whose promise has expired *withdraws*, and notifies all nodes. It never again promises for that logged lease
   or an older one. No node withdraws from its own lease, so a leaseholder can always count its own seat.
4. When a majority has withdrawn, the leader proposes `end_lease` (`EarlyEnds`). The machine ends the lease, and writes
   the audit event `LeaseEndedEarly`.

With a short lease of 500 ms and a drift of 1 %:

    node's clock     0                          495
                     | sends a heartbeat        | owns() is false from here on
    voter's clock       | P                         | P + 505
                        | promises                  | withdraws; with a majority the leader ends the lease

**Why the leaseholder has stopped when its lease is ended early.** The majority that withdrew and the majority behind
the leaseholder's short lease share a voter. That voter promised before it withdrew, and then waited for the short lease
plus the drift. The leaseholder counts from an earlier moment and subtracts the drift. Its short lease has therefore
expired, and it cannot get another for that logged lease. A newer logged lease either precedes `end_lease` in the log,
in which case the machine refuses `end_lease`, or follows it, which is no different from a renewal after any other
expiry.

**Restarts.** A voter persists none of this. It therefore starts as if it had just promised to every node, and had
withdrawn from all leases in its log. That covers every withdrawal, because it withdraws only from a lease that is on
its disk. Leaseholders renew immediately when it refuses them. A voter that has lost its disk has lost its seat, and
promises and withdrawals count only from the data directory that has the seat.

**Map changes.** Each node uses the map that it has applied. The majorities of two maps need not overlap, and their
short leases may differ. After such a change, the machine therefore ends no lease early until all leases that were valid
at the time have expired (`NodeRecord.firm_until_ms`). The new seats may promise for a lease that was already ended. A
leaseholder counts them only once it has applied their map, and so the early end before it. It forgets its logged lease
when it applies that end, or a snapshot that may cover one (`Replica.early_ends`).

**Other cases:**

- A witness promises and withdraws like any voter. A learner holds a short lease, and does not count itself.
- The leader holds no essential state. All nodes know the withdrawals, so the next leader can end its predecessor's
  lease immediately. An election costs no node its short lease.
- If a leaseholder loses only the leader, no majority withdraws, so it acts until its logged lease ends. In `floating`
  the leader hands over before that (leadership.py).
- Once a leaseholder's new process has joined, the previous process's lease is never ended early. So the new one first
  waits for that early end, for up to three short leases.
- A lease that a resume has restarted is never ended early, so after a full restart no new process waits to join.
- If all disks stall, nodes serve until their logged leases expire. A node that has just installed a snapshot has no
  logged lease, and stops.
- raftstore/gateway/deadline.py says how the gate follows the short lease while a client is leaving the data path.

Nothing here waits for a disk or a leader. The event loop sends the heartbeats, so a node whose loop hangs is replaced.
docs/internals/model/Pulses.tla checks these rules.
"""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from raftstore.core.lease import AFTER_ALL_NS, OWN_TIMEOUT_MS
from raftstore.core.proposals import Request, Ticket
from raftstore.core.renewals import lease_heartbeat_interval_ms
from raftstore.core.timers import StepTimer
from raftstore.ownership.records import NodeRecord, Params
from raftstore.protocol import ops

if TYPE_CHECKING:
    from raftstore.core.core import Core

# A new process waits up to this many short leases before it joins, so that its predecessor's lease ends early.
JOIN_WAIT_LEASES = 3

_MILLION = 1_000_000


def holder_ns(params: Params) -> int:
    """Return how long a short lease lasts for its leaseholder, or 0 if the cluster has none."""
    return int(params["short_lease_ms"]) * (_MILLION - int(params["max_clock_drift_ppm"]))


def voter_ns(params: Params) -> int:
    """Return how long a voter keeps a promise."""
    return int(params["short_lease_ms"]) * (_MILLION + int(params["max_clock_drift_ppm"]))


def _interval_ns(params: Params) -> int:
    return lease_heartbeat_interval_ms(int(params["short_lease_ms"])) * _MILLION


class Reported(NamedTuple):
    """The highest number that a voter has sent: a heartbeat's time in a promise, or a lease in a withdrawal."""

    store_id: int  # The report counts only while this data directory has its seat.
    number: int


def _note(reported: dict[str, Reported], voter: str, new: Reported) -> None:
    previous = reported.get(voter)
    if previous is None or previous.store_id != new.store_id or previous.number < new.number:
        reported[voter] = new


def _majority_value(reported: Mapping[str, Reported], seats: Mapping[str, int]) -> int | None:
    """Return the highest number that a majority of the seats has reached, or None if no majority has reported."""
    numbers = sorted((one.number for voter, one in reported.items() if seats.get(voter) == one.store_id), reverse=True)
    quorum = len(seats) // 2 + 1
    return numbers[quorum - 1] if len(numbers) >= quorum else None


def _applied_seats(core: Core) -> dict[str, int]:
    cluster_map = core.replica.machine.cluster_map
    return {} if cluster_map is None else cluster_map.seats


class LeaseHeartbeats:
    """This node as a leaseholder: it sends lease heartbeats, and tracks how long the promises last."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._answered: dict[str, Reported] = {}  # by voter, the send time of the last heartbeat that it promised for
        self.due_ns = 0

    def until_ns(self) -> int:
        """Return when this node's short lease expires, which is never if the cluster has no short lease."""
        length_ns = holder_ns(self._core.replica.machine.params)
        if not length_ns:
            return AFTER_ALL_NS
        sent_ns = _majority_value(self._answered, _applied_seats(self._core))
        return 0 if sent_ns is None else sent_ns + length_ns

    def _lease_index(self) -> int:
        """Return the logged lease of this process, or 0 if it has none that could end early."""
        core = self._core
        record = core.replica.machine.nodes.get(core.node_id)
        return record.lease_index if record is not None and record.incarnation == core.incarnation else 0

    def send(self, now_ns: int) -> None:
        """Send a heartbeat to all seats. `now_ns` must not be in the future, because promises are measured from it.

        A node that is stopping keeps sending them. Otherwise its lease could be ended before it has proposed `leave`.
        """
        core = self._core
        self.due_ns = now_ns + _interval_ns(core.replica.machine.params)
        lease = self._lease_index()
        if not lease or core.lease.why_withheld is not None:
            return
        heartbeat = {"type": "pulse", "incarnation": core.incarnation, "sent_ns": now_ns, "lease": lease}
        for voter in _applied_seats(core):
            if voter != core.node_id:
                core.exchange.send(voter, heartbeat)
        self._take_promise(core.node_id, Reported(core.store_id, now_ns))

    def take_answer(self, voter: str, store_id: int, answer: Mapping[str, Any]) -> None:
        """Handle a heartbeat response. A voter that refuses will promise for a newer lease, so request one."""
        if answer["incarnation"] != self._core.incarnation:
            return  # Its timestamp comes from another process, perhaps on another machine.
        if answer["is_promised"]:
            self._take_promise(voter, Reported(store_id, answer["sent_ns"]))
        elif answer["lease"] == self._lease_index():
            self._core.lease.renew_soon()

    def _take_promise(self, voter: str, promise: Reported) -> None:
        _note(self._answered, voter, promise)
        self._core.lease.extend()


class Voter:
    """This node as a voter: it promises and withdraws. It needs no lease for that, so a witness does it too.

    It keeps three numbers for each leaseholder that it has ever seen, because a removed one may still send heartbeats.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        # The previous process may have withdrawn from any lease in the log.
        self._refused_at_start = core.journal.last_index
        self._promised_ns: dict[str, int] = {}  # when this node last promised to each leaseholder
        self._withdrawn: dict[str, int] = {}  # the newest lease of each leaseholder from which it has withdrawn
        self._seen: dict[str, int] = {}  # the lease of each leaseholder at the last check
        self._checked_ns = core.clock.now_ns()
        self._awake_ns = 0  # After its own pause, this node has until then to read the queued heartbeats.

    def _refuses(self, leaseholder: str, lease: int) -> bool:
        return lease <= self._withdrawn.get(leaseholder, self._refused_at_start)

    def answer(self, leaseholder: str, heartbeat: Mapping[str, Any]) -> None:
        """Answer a heartbeat with a promise, unless this node has withdrawn from the lease that it names."""
        is_promised = not self._refuses(leaseholder, heartbeat["lease"])
        if is_promised:
            self._promised_ns[leaseholder] = self._core.clock.now_ns()
        self._core.exchange.send(leaseholder, {**heartbeat, "type": "pulse_response", "is_promised": int(is_promised)})

    def check(self, now_ns: int) -> int:
        """Withdraw, or repeat the withdrawal, wherever a promise has expired. Returns when the next one expires."""
        core = self._core
        params = core.replica.machine.params
        if now_ns - self._checked_ns > voter_ns(params) // 2:
            self._awake_ns = now_ns + _interval_ns(params)
        self._checked_ns = now_ns
        next_ns = AFTER_ALL_NS
        for record in self._holders():
            ends_ns = max(self._promise_ends_ns(record, now_ns), self._awake_ns)
            if now_ns < ends_ns:
                next_ns = min(next_ns, ends_ns)
            elif self._has_stored(record.lease_index):
                self._withdraw(record.node_id, record.lease_index)
        return next_ns

    def _holders(self) -> list[NodeRecord]:
        """Return the other nodes whose leases are valid and could end early."""
        core = self._core
        machine = core.replica.machine
        running = (node for node in machine.nodes.values() if node.lease_until_ms > machine.clock_ms)
        return [node for node in running if node.lease_index and node.node_id != core.node_id]

    def _promise_ends_ns(self, record: NodeRecord, now_ns: int) -> int:
        """Return the earliest time at which this node may withdraw.

        Seeing a leaseholder for the first time counts as a promise, because the previous process may have made one. So
        does the first lease after a withdrawal, because its leaseholder needs time to send a heartbeat.
        """
        leaseholder = record.node_id
        seen = self._seen.get(leaseholder)
        if seen is None or (seen != record.lease_index and self._refuses(leaseholder, seen)):
            self._promised_ns[leaseholder] = now_ns
        self._seen[leaseholder] = record.lease_index
        return self._promised_ns[leaseholder] + voter_ns(self._core.replica.machine.params)

    def _has_stored(self, lease: int) -> bool:
        return lease <= self._core.journal.durable_index

    def _withdraw(self, leaseholder: str, lease: int) -> None:
        """Notify all nodes, because the leaseholder may be the leader, whose successor should know right away."""
        core = self._core
        self._withdrawn[leaseholder] = max(lease, self._withdrawn.get(leaseholder, self._refused_at_start))
        core.exchange.broadcast({"type": "withdrawal", "node": leaseholder.encode(), "lease": lease})
        core.short_lease.early_ends.note(leaseholder, core.node_id, Reported(core.store_id, lease))


class EarlyEnds:
    """Counts withdrawals. On the leader, it proposes to end a lease from which a majority has withdrawn."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.withdrawals: dict[str, dict[str, Reported]] = {}  # by leaseholder and voter. Almost always empty.
        self._asked: dict[str, Ticket] = {}  # by leaseholder, the last proposal

    def note(self, leaseholder: str, voter: str, withdrawal: Reported) -> None:
        """Record that a voter has withdrawn from that lease of the leaseholder, and from all before it."""
        if leaseholder != self._core.node_id and leaseholder in self._core.replica.machine.nodes:
            _note(self.withdrawals.setdefault(leaseholder, {}), voter, withdrawal)

    def propose(self) -> None:
        """Propose the early ends that are due, and forget withdrawals from leases that have expired or were renewed."""
        core = self._core
        machine = core.replica.machine
        for leaseholder, reported in list(self.withdrawals.items()):
            record = machine.nodes.get(leaseholder)
            lease = record.lease_index if record is not None and record.lease_until_ms > machine.clock_ms else 0
            if record is None or not lease or all(one.number < lease for one in reported.values()):
                del self.withdrawals[leaseholder]  # A voter that is ahead of this replica repeats it.
                self._asked.pop(leaseholder, None)
            elif self._is_withdrawn(reported, lease) and self._may_ask(record):
                self._asked[leaseholder] = Ticket(Request(ops.end_lease, (leaseholder, lease), OWN_TIMEOUT_MS))
                core.submit(self._asked[leaseholder])

    def _is_withdrawn(self, reported: Mapping[str, Reported], lease: int) -> bool:
        return (_majority_value(reported, _applied_seats(self._core)) or 0) >= lease

    def _may_ask(self, record: NodeRecord) -> bool:
        """Return whether this node is the leader and expects no refusal, because each refusal is an audit event."""
        core = self._core
        asked = self._asked.get(record.node_id)
        if not core.raft.is_leader_ready or not core.replica.is_joined or (asked is not None and asked.answer is None):
            return False
        own = core.replica.machine.nodes[core.node_id]
        return not own.left and record.firm_until_ms <= core.leader.stamp_ms() < own.lease_until_ms


class ShortLease:
    """The three parts of one node, with their timer and their messages. Only the node's event loop uses it."""

    def __init__(self, core: Core, loop: asyncio.AbstractEventLoop) -> None:
        self._core = core
        self.heartbeats = LeaseHeartbeats(core)
        self.voter = Voter(core)
        self.early_ends = EarlyEnds(core)
        self._started_ns = core.clock.now_ns()
        self._timer = StepTimer(loop, core.clock, lambda: core.run_and_send(self._work))
        self._is_running = False  # whether the timer is set

    def tick(self) -> None:
        """Start working if the short lease has been enabled. Call this periodically."""
        if not self._is_running:
            self._work()

    def send_heartbeat_now(self) -> None:
        """Send a heartbeat now, because this node has acquired a logged lease and lacks the short one."""
        self.heartbeats.due_ns = 0
        self._work()

    def _work(self) -> None:
        core = self._core
        was_running, self._is_running = self._is_running, holder_ns(core.replica.machine.params) > 0
        if not self._is_running:
            if was_running:
                core.lease.extend()  # The short lease was switched off, so only the logged lease counts.
            return
        now_ns = core.clock.now_ns()
        if now_ns >= self.heartbeats.due_ns:
            self.heartbeats.send(now_ns)
        next_ns = self.voter.check(now_ns)
        self.early_ends.propose()
        self._timer.set(min(next_ns, self.heartbeats.due_ns))

    def cancel(self) -> None:
        """Cancel the timer, because the node is stopping."""
        self._timer.cancel()

    def receive(self, peer_id: str, message: Mapping[str, Any]) -> None:
        """Handle a message from another node. Log indexes from another cluster are meaningless here."""
        raft = self._core.raft
        peer = raft.peers[peer_id]
        if peer.cluster_id != raft.cluster_id:
            return
        if message["type"] == "pulse":
            self.voter.answer(peer_id, message)
        elif message["type"] == "pulse_response":
            self.heartbeats.take_answer(peer_id, peer.store_id, message)
        else:
            leaseholder = message["node"].decode(errors="replace")
            self.early_ends.note(leaseholder, peer_id, Reported(peer.store_id, message["lease"]))

    def has_withdrawn(self, voter: str, leaseholder: str) -> bool:
        """Return whether this node knows that the voter has withdrawn from the leaseholder's current logged lease."""
        record = self._core.replica.machine.nodes.get(leaseholder)
        reported = self.early_ends.withdrawals.get(leaseholder, {}).get(voter)
        return record is not None and reported is not None and 0 < record.lease_index <= reported.number

    def delays_join(self, now_ns: int) -> bool:
        """Return whether this process should delay its join, because its predecessor's lease is about to end early.

        After the join, no node could serve the previous process's sessions until its logged lease expires.
        """
        core = self._core
        wait_ns = JOIN_WAIT_LEASES * core.config.timing.short_lease_ms * _MILLION
        if now_ns >= self._started_ns + wait_ns or core.replica.is_joined or len(core.raft.seats) < 3:
            return False
        if core.raft.last_applied < core.journal.last_index:
            return True  # This replica does not know yet.
        machine = core.replica.machine
        previous = machine.nodes.get(core.node_id)
        if previous is None or not previous.lease_index:
            return False
        return previous.lease_until_ms > max(machine.clock_ms, previous.firm_until_ms)
