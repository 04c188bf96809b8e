"""Knows for which sessions this node may act, and until when. "Never two owners" rests on this file.

Before each packet the application asks `Owned.owns`, which answers from memory. The answer is yes only if two things
are true. The session is on this node's list, and this node's lease still runs by this node's own clock. A session gets
onto the list only when this process has asked for the binding, its own replica has applied the binding, and the caller
is told in that moment. If the caller had given up by then, the application must confirm the binding first (see
replica.py). Every doubt removes the session from the list. It comes back only while the state shows that very binding,
and the application is told again (`Replica.end_giving_up`, and raftstore/store/node/comeback.py).

While the answer is yes, nobody else can own the session. Somebody else could get it in three ways:

- **Another node gets it by a transfer.** Only the owner can freeze a session for a transfer. This node takes the
  session off its list before it proposes the freeze, so no clock matters.
- **Another node takes it over.** The machine allows that only after this node's lease has ended, and this node has
  stopped by then, because both measure the same lease differently. This node counts from before it sent the renewal,
  and subtracts the largest possible clock drift. The machine counts from the time of the log entry that holds the
  renewal, which is later, and adds the drift.
- **A new process of this node binds it.** The machine refuses that until the lease of the older process has ended,
  measured in the same way.

A lease that has ended can be renewed, and others may have taken sessions over in the meantime. These sessions do not
come back to the list. The renewal counts here only when this replica applies it. By then the replica has applied every
takeover that stands before it in the log, and each of them has removed its session from the list. Later takeovers must
wait until the new lease has ended.

With `timing.short_lease_ms` the node also stops when its short lease ends, and the machine can then end the logged
lease early. short_lease.py explains why this node has stopped by then.

**No silent gap.** A session for which `owns` may have said no leaves the list before the answer can become yes again,
and the application is told. That holds when the lease or the event loop comes back (`LeaseKeeper._extend`), and when a
renewal of the time to live arrives late (`Owned.renew`).

A process that leaves stops acting first and says so afterwards. Then nobody has to wait for its lease.

`LeaseKeeper` gets the lease and renews it. `ClusterClock` estimates cluster time, in which the machine measures leases
and times to live.
"""

from __future__ import annotations

from collections.abc import Callable, KeysView
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftstore import ops
from raftstore.store.core.proposals import Answer, Request, Ticket
from raftstore.store.core.renewals import are_frequent, renewal_interval_ms, until_next_round_ms
from raftstore.system.clock import Clock
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.core.core import Core

# Compiled code accepts nothing but a `Core` for an argument of that type. Tests of single parts have something smaller.
AnyCore: TypeAlias = "Core | Any"

EPOCH_BITS: Final = 64  # more than any epoch has
EPOCH_MASK: Final = (1 << EPOCH_BITS) - 1
AFTER_ALL_NS = 1 << 100  # later than any lease and any TTL can end

LEASE_LAPSED = "LEASE_LAPSED"
LOOP_STALLED = "LOOP_STALLED"
OWN_TIMEOUT_MS = 2_000  # for what the node itself proposes, however short `timing.op_timeout_ms` is for callers
REFUSED_MAX = 5  # how often a node that is refused a lease asks again in the time that a lease lasts


class ClusterClock:
    """Estimates cluster time in milliseconds, with this node's monotonic clock.

    Cluster time moves on only when a leader writes it into an entry of the log. When a node applies an entry, it notes
    the entry's time and a time of its own clock at which it had the entry. That is its anchor, from which it counts on.
    The leader wrote the time before this node had the entry, so the estimate is never ahead of cluster time by more
    than the drift of the clocks. A new leader continues from its estimate.

    A follower takes a new anchor with each entry, so that the drift does not add up. A leader keeps the anchor that it
    has. If it took anchors from its own entries, cluster time would lose the latency of a commit each time.
    """

    def __init__(self, clock: Clock, cluster_ms: int = 0) -> None:
        self._clock = clock
        self.anchor(cluster_ms)
        # Whether this node knows cluster time from an entry that was made during its own lifetime. Before that it may
        # know only an old entry, and nobody can say how long ago that was made.
        self.is_live = False

    def anchor(self, cluster_ms: int, had_ns: int | None = None) -> None:
        """Count on from `cluster_ms`, the time of the entry that was just applied. This node had it at `had_ns`.

        Without `had_ns` that is now. It must never be a time at which the entry did not exist yet.
        """
        self._anchor_ms = cluster_ms
        self._anchor_ns = self._clock.now_ns() if had_ns is None else had_ns

    def witnessed_ms(self) -> int | None:
        """Return the cluster time that this node may tell to a new leader, or None if it does not know it."""
        return self.now_ms() if self.is_live else None

    def now_ms(self) -> int:
        """Return the estimate of the present cluster time."""
        return self.at_ms(self._clock.now_ns())

    def at_ms(self, now_ns: int) -> int:
        """Return the estimate for a time that the caller has read from the local clock."""
        return self._anchor_ms + (now_ns - self._anchor_ns) // 1_000_000

    def resume_jump_ms(self, last_wall_ms: int, clock_resume_max_ms: int) -> tuple[int, str | None]:
        """Return how far cluster time may jump after a stop of all nodes, and a notice for people if it may not.

        No monotonic clock has counted the time of the stop, so the wall clock tells how long it lasted. This is the
        only place where the wall clock decides anything. If it shows a time before the last entry, or more than
        `clock_resume_max_ms` after it, cluster time goes on without a jump.
        """
        if last_wall_ms <= 0:
            return 0, None
        passed_ms = self._clock.wall_ms() - last_wall_ms
        if passed_ms < 0:
            problem = f"{-passed_ms} ms before the last entry of the log, so nobody knows how long the stop lasted"
        elif passed_ms > clock_resume_max_ms:
            problem = f"{passed_ms} ms after the last entry of the log, and {clock_resume_max_ms=} allows no more"
        else:
            return passed_ms, None
        return 0, (
            f"the wall clock of this node is {problem}; cluster time goes on without a jump, and sessions live longer "
            "by the time of the stop; check the clocks of all nodes"
        )


class Owned:
    """The list of the sessions for which this process may act, with their epochs, and the end of the lease.

    Any thread may call `owns`, `epoch`, `expiring`, `lacking` and `is_giving_up`. The watchdog's thread may call
    `fence`. Everything else is for the node's event loop.
    """

    def __init__(self, clock: Clock) -> None:
        self._now_ns = clock.now_ns
        # For each session the local time at which its time to live ends, and its epoch, in one number. If this were a
        # pair, the garbage collector would look at each pair again and again, and there may be millions.
        self._held: dict[str, int] = {}
        # It is replaced after sessions have left the list. With a counter, two threads could lose one of their steps.
        self.last_loss = object()
        self._giving_up: dict[str, int] = {}  # how many proposals that give the session up are not decided yet
        # Sessions that the application releases for such a proposal. Each has the epoch under which this node acts
        # again if the session stays, or 0 if it may not. The epoch is negative when the application has released it.
        self._released: dict[str, int] = {}
        self.has_given_up_all = False  # whether this process leaves
        self.fences = 0  # how often the list was emptied, so that a gap in the lease can be told afterwards
        self.before_grant: Callable[[str], None] | None = None  # ends the handle of the session's previous binding
        self.lease_until_ns = 0  # the end of this node's lease, by its own monotonic clock
        self._own_until_ns = 0  # `owns` is false from then on. It is never later than the end of the lease.

    @property
    def own_until_ns(self) -> int:
        """From when on `owns` is false for all sessions, unless the event loop extends that in time."""
        return self._own_until_ns

    def owns(self, session_id: Any, epoch: Any = None) -> bool:
        """Return whether this node may act for the session at this instant, and has this `epoch` if one is given.

        Any thread may call this, while the event loop changes the list and the lease. Suppose that this thread finds
        the session on the list, then the loop removes the session and renews the lease, and then this thread reads the
        end of the new lease. That would be a wrong yes. So the end of the lease is read before the list and once more
        after it. If it has changed, everything is read again.
        """
        while True:
            until = self._own_until_ns
            held = self._held.get(session_id)
            if held is None or (epoch is not None and epoch != held & EPOCH_MASK):
                return False
            now = self._now_ns()
            if until == self._own_until_ns:
                return now < until and now < held >> EPOCH_BITS

    def epoch(self, session_id: str) -> int | None:
        """Return the epoch under which this node may act for the session now, or None if it may not."""
        epoch = self.epoch_held(session_id)
        return epoch if epoch is not None and self.owns(session_id, epoch) else None

    def ends_ns(self, session_id: str) -> int:
        """Return when the lease or the session's time to live ends, whichever comes first, or 0 if it is not listed."""
        return min(self.lease_until_ns, self._held.get(session_id, 0) >> EPOCH_BITS)

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, session_id: object) -> bool:
        return session_id in self._held

    def grant(self, session_id: str, epoch: int, expires_ns: int) -> bool:
        """Put a session on the list, because its binding was committed and the caller is being told now.

        Returns False if this node is giving the session up or is leaving.
        """
        if self.before_grant is not None:
            self.before_grant(session_id)
        if self.has_given_up_all or session_id in self._giving_up:
            if session_id in self._released:
                self._released[session_id] = -epoch
            return False
        self._held[session_id] = expires_ns << EPOCH_BITS | epoch
        return True

    def renew(self, session_id: str, epoch: int, expires_ns: int) -> bool:
        """Note the new end of the session's time to live. A session that is not on the list stays off it.

        Returns False if the previous time to live has run out first. The caller must then report the session as lost.
        """
        held = self._held.get(session_id)
        if held is None or held & EPOCH_MASK != epoch:
            return True
        previous_ns = held >> EPOCH_BITS
        if self._now_ns() < previous_ns:
            self._held[session_id] = expires_ns << EPOCH_BITS | epoch
        return self._now_ns() < previous_ns  # This thread may have been paused just before it stored the new end.

    def begin_giving_up(self, session_id: str) -> None:
        """Take the session off the list, because this node is about to propose something that ends its right to it.

        This must happen before the proposal leaves, so that this node has stopped when somebody else may begin. The
        session stays off the list even if the proposal fails.
        """
        self._held.pop(session_id, None)
        self.last_loss = object()
        self._giving_up[session_id] = self._giving_up.get(session_id, 0) + 1

    def is_giving_up(self, session_id: str) -> bool:
        """Return whether the session is being released, or such a proposal is not decided yet."""
        return session_id in self._giving_up

    def giving_up(self) -> list[str]:
        """Return all sessions of which that is true."""
        return list(self._giving_up)

    def begin_release(self, session_id: str) -> int:
        """Take the session off the list while the application releases it, before anything is proposed.

        Returns the epoch with which it was on the list, or 0. This counts as a proposal, so call `end_giving_up` later.
        """
        epoch = self.epoch_held(session_id) or 0
        self._released[session_id] = epoch or self._released.get(session_id, 0)
        self.begin_giving_up(session_id)
        return epoch

    def end_release(self, session_id: str) -> None:
        """Note that the application has released the session. It need not hear of a loss from now on."""
        self._released[session_id] = -abs(self._released[session_id])

    def end_giving_up(self, session_id: str) -> int:
        """Note that the fate of such a proposal is known. A new binding can put the session back on the list now.

        If the application has released the session, and this was the last proposal, this returns the epoch under which
        the node may act again, provided that the session still belongs to it. Otherwise it returns 0.
        """
        left = self._giving_up.get(session_id, 0) - 1
        if left > 0:
            self._giving_up[session_id] = left
            return 0
        self._giving_up.pop(session_id, None)
        return abs(self._released.pop(session_id, 0))

    def give_up_all(self) -> list[tuple[str, int]]:
        """Own nothing from now on, because this process leaves. Bindings that are committed later do not count either.

        Returns the sessions that were on the list, with their epochs. Call this before this process tells the cluster
        that it leaves. Others may take its sessions over as soon as the cluster has heard that.
        """
        self.has_given_up_all = True
        return self.fence()

    def epoch_held(self, session_id: str) -> int | None:
        """Return the epoch with which the session is on the list, whether or not the lease still runs."""
        held = self._held.get(session_id)
        return None if held is None else held & EPOCH_MASK

    def held(self) -> list[tuple[str, int]]:
        """Return all sessions on the list with their epochs, whether or not the lease still runs."""
        return [(session_id, held & EPOCH_MASK) for session_id, held in self._held.copy().items()]

    def expiring(self, within_ms: int) -> list[str]:
        """Return the sessions on the list whose time to live ends within so long. Any thread may call this."""
        limit = (self._now_ns() + within_ms * 1_000_000) << EPOCH_BITS
        return [session_id for session_id, held in self._held.copy().items() if held < limit]

    def lacking(self, session_ids: KeysView[str]) -> list[str]:
        """Return those of the sessions that are not on the list. Any thread may call this."""
        if session_ids <= self._held.keys():  # This is so nearly always, and much quicker to find out.
            return []
        return [session_id for session_id in session_ids if session_id not in self._held]

    def carried_epoch(self, session_id: str) -> int | None:
        """Return the epoch under which the application may carry the session, because it has not released it yet."""
        releasing = self._released.get(session_id, 0)
        return releasing if releasing > 0 else self.epoch_held(session_id)

    def carried(self) -> list[tuple[str, int]]:
        """Return all sessions that the application may carry, with their epochs. It must hear if it loses one."""
        return self.held() + [(session_id, epoch) for session_id, epoch in self._released.copy().items() if epoch > 0]

    def strike(self, session_id: str) -> bool:
        """Note that this node has lost its right to the session. Returns whether the application may carry it."""
        is_carried = self.carried_epoch(session_id) is not None
        if session_id in self._released:
            self._released[session_id] = 0
        self._held.pop(session_id, None)
        self.last_loss = object()
        return is_carried

    def extend_lease(self, until_ns: int) -> None:
        """Note that the lease lasts longer. The caller has counted `until_ns` from before it asked for that."""
        self.lease_until_ns = max(self.lease_until_ns, until_ns)

    def keep_until(self, until_ns: int) -> None:
        """Let `owns` say yes until `until_ns`, but never beyond the lease.

        The event loop calls this again and again while it runs and its replica keeps up. So if the loop hangs, `owns`
        becomes false by itself.
        """
        self._own_until_ns = min(until_ns, self.lease_until_ns)

    def fence(self) -> list[tuple[str, int]]:
        """Own nothing any more, because the lease has ended, the event loop hangs, or the node stops.

        Returns the sessions that were on the list, with their epochs. This is the only change that another thread, the
        watchdog's, may make. It is safe there because it only takes rights away. When the loop wakes up, it finds no
        lease. What it adds to the list in the meantime stays, and its next round tells the application of that.
        """
        self._own_until_ns = 0  # first, so that `owns` is false at once, however long the list is
        self.lease_until_ns = 0
        return self.strike_all()

    def strike_all(self) -> list[tuple[str, int]]:
        """Empty the list and keep the lease. Returns the sessions that the application may carry, with their epochs."""
        lost = self.carried()
        self._released.update(dict.fromkeys(self._released.copy(), 0))
        for session_id, _ in lost:
            self._held.pop(session_id, None)
        self.last_loss = object()
        self.fences += 1
        return lost

    def forget_after_fork(self) -> None:
        """Own nothing for ever, because this is a copy in a forked child. The node lives on in the parent.

        The clock of this copy is set to a time after every lease. So even if something in the child still calls a
        method here, `owns` stays false.
        """
        self._now_ns = _after_all
        self.fence()


def _after_all() -> int:
    return AFTER_ALL_NS


class LoggedLease(NamedTuple):
    """A lease that the log has granted to this process."""

    until_ns: int = 0
    early_ends: int = 0  # `Replica.early_ends` at the grant. The lease is void when that has changed.


class LeaseKeeper:
    """Gets this node's lease, renews it, and ends this node's rights when the lease has ended.

    It joins the cluster, and then renews the lease each time a third of it has passed, or more often if it is short
    (renewals.py). A renewal counts only when a majority agrees with the state of this node (agreement.py). Until then
    the node joins again instead, because the nodes compare their states after each join. Only the node's event loop
    uses it.
    """

    def __init__(self, core: AnyCore) -> None:
        self._core = core
        self._clock = core.clock
        self._owned: Owned = core.owned
        self._replica = core.replica
        self._busy = False  # whether a renewal is on its way
        self._renew_due_ns = 0
        self._may_ask = False  # whether the last tick has found a quorum
        self.is_frequent = False  # whether renewals leave on time, and do not wait for a tick
        self._granted: LoggedLease | None = None  # one that does not count yet
        self.logged = LoggedLease()  # the newest one that counts. Any thread may read this.
        self._awake_until_ns = 0  # The event loop has shown that it runs and keeps up, which is believed until then.
        self.on_extended: Callable[[], None] = lambda: None  # called when promises have moved the end of the lease
        self.why_withheld: str | None = None  # why this node asks for no lease

    @property
    def is_held(self) -> bool:
        """Whether this node's lease still runs."""
        return self._clock.now_ns() < self._owned.lease_until_ns

    @property
    def may_act(self) -> bool:
        """Whether `owns` would say yes now for a session on the list."""
        return self._clock.now_ns() < self._owned.own_until_ns

    def remaining_ms(self) -> int:
        """Return how many milliseconds of the lease are left."""
        return max(0, (self._owned.lease_until_ns - self._clock.now_ns()) // 1_000_000)

    def tick(self, *, has_quorum: bool, keeps_up: bool) -> None:
        """Do what is due now. The event loop calls this about ten times a second, and when the lease ends.

        If the lease has ended or the event loop has stalled, the node owns nothing any more. If the replica keeps up
        with the log, `owns` may go on saying yes for `loop_stall_max_ms`. If it is time, this sends a renewal.
        """
        now = self._clock.now_ns()
        if now >= self._owned.lease_until_ns and (lost := self._owned.fence()):
            self._core.observer.fenced(lost, LEASE_LAPSED)
        self._count_grant()
        if self.logged.early_ends != self._replica.early_ends:
            self.logged = LoggedLease(0, self._replica.early_ends)
            self.renew_soon()
        if keeps_up:
            self._awake_until_ns = now + self._loop_stall_max_ns()
        self._extend(0)
        self._may_ask = has_quorum
        self.renew_if_due(now)

    def _loop_stall_max_ns(self) -> int:
        """Return the limit in force, which may change with the cluster map. It never extends the lease."""
        stall_max_ms: int = self._core.config.timing.loop_stall_max_ms
        return stall_max_ms * 1_000_000

    def next_renewal_ns(self) -> int | None:
        """Return when to call `renew_if_due`, or None if the next tick is soon enough."""
        return self._renew_due_ns if self.is_frequent and self._is_ready_to_ask() else None

    def renew_soon(self) -> None:
        """Renew the lease with the next tick, because promises cannot extend the present one."""
        self._renew_due_ns = min(self._renew_due_ns, self._clock.now_ns())

    def withhold(self, why: str | None) -> None:
        """Let the lease run out, and ask for none, until this is called with None. That only takes rights away."""
        self.why_withheld = why

    def _is_ready_to_ask(self) -> bool:
        return self._may_ask and not self._busy and not self._owned.has_given_up_all and self.why_withheld is None

    def renew_if_due(self, now: int) -> None:
        """Send a renewal if it is time. `now` must not be later than the present, because the lease counts from it."""
        if now >= self._renew_due_ns and self._is_ready_to_ask():
            self._busy = True
            op = ops.renew_lease if self._replica.is_joined and self._core.agreement.is_reached else ops.join
            request = Request(op, (), OWN_TIMEOUT_MS)
            self._core.submit(Ticket(request, lambda answer: self._answered(op, now, answer)))

    def _answered(self, op: ops.Operation, sent_ns: int, answer: Answer) -> None:
        self._busy = False
        self.is_frequent = False  # What has failed is tried again at the pace of the ticks.
        if not answer.decided or self._owned.has_given_up_all:
            return  # The next tick asks again.
        if answer.reason is None:
            # The lease counts from before the renewal was sent. The machine counts from the time of the entry, which is
            # later. So this process always stops before the machine gives its sessions to somebody else.
            lease_ns = self._replica.holder_lease_ns()
            self._granted = LoggedLease(sent_ns + lease_ns, self._replica.early_ends)
            self._count_grant()
            self._plan_renewal(sent_ns, lease_ns)
            if not self._replica.is_joined:
                self._replica.joined()
        elif answer.reason is Reason.NODE_FENCED:
            self._core.superseded()
        else:
            # Each refusal is an audit event. A restored cluster refuses every node for a whole lease.
            self._renew_due_ns = sent_ns + self._replica.holder_lease_ns() // REFUSED_MAX

    def _plan_renewal(self, sent_ns: int, lease_ns: int) -> None:
        timing = self._core.config.timing
        self.is_frequent = lease_ns > 0 and are_frequent(timing.lease_ttl_ms, timing.short_lease_ms)
        pause_ns = lease_ns // 3
        if self.is_frequent:
            interval_ms = renewal_interval_ms(timing.lease_ttl_ms, timing.short_lease_ms)
            until_round_ms = until_next_round_ms(interval_ms, self._core.cluster_clock.at_ms(sent_ns))
            pause_ns = min(pause_ns, until_round_ms * 1_000_000)
        self._renew_due_ns = sent_ns + pause_ns

    def _count_grant(self) -> None:
        if self._granted is None or not self._core.agreement.is_reached:
            return
        self.logged, self._granted = self._granted, None
        # The node takes operations from now on. A caller who gets a binding must find that `owns` is true.
        now_ns = self._clock.now_ns()
        self._awake_until_ns = now_ns + self._loop_stall_max_ns()
        self._extend(self._earlier_end_ns())
        if self._core.short_lease.pulses.until_ns() <= now_ns:
            self._core.short_lease.pulse_now()

    def _extend(self, lease_until_ns: int) -> None:
        """Let `owns` say yes for longer. If it has said no in between, all sessions are lost first."""
        owned = self._owned
        previous_ns = owned.own_until_ns
        reason = LEASE_LAPSED if previous_ns >= owned.lease_until_ns else LOOP_STALLED
        had_gap = self._report_gap(previous_ns, reason)
        owned.extend_lease(lease_until_ns)
        owned.keep_until(self._awake_until_ns)
        if not had_gap:  # This thread may have been paused just before it stored the new end.
            self._report_gap(previous_ns, reason)

    def _report_gap(self, until_ns: int, reason: str) -> bool:
        """Empty the list and tell the application if `until_ns` has passed. Returns whether it has."""
        if self._clock.now_ns() < until_ns:
            return False
        if lost := self._owned.strike_all():
            self._core.observer.fenced(lost, reason)
        return True

    def _earlier_end_ns(self) -> int:
        """Return the earlier of the ends of the logged lease and the short lease."""
        if self.logged.early_ends != self._replica.early_ends:
            return 0
        short_until_ns: int = self._core.short_lease.pulses.until_ns()
        return min(self.logged.until_ns, short_until_ns)

    def extend(self) -> None:
        """Let the lease last as long as the promises of the voters allow, unless this node should not renew it."""
        if self._owned.has_given_up_all or self.why_withheld is not None or not self._core.agreement.is_reached:
            return
        until_ns = self._earlier_end_ns()
        if until_ns > max(self._owned.lease_until_ns, self._clock.now_ns()):
            self._extend(until_ns)
            self.on_extended()

    def until_ns_within(self, logged: LoggedLease) -> int:
        """Return until when this node may act by an older logged lease, or 0. Any thread may call this.

        Nobody takes a session over while that lease runs, unless it is ended early. Then the short lease ends first,
        and goes on only after this replica has applied the early end. So the end of the lease must be read first here.
        """
        until_ns = min(self._owned.lease_until_ns, logged.until_ns)
        return until_ns if logged.early_ends == self._replica.early_ends else 0
