"""Defects in the node: leases, cluster time, results for callers, ownership and operator actions."""

from typing import Any

from jepsen_like.sim.patching import Defect, attribute, edit, several
from raftstore.config.tables import with_fitting_stall_limit
from raftstore.core import lease, peer_exchange, replica
from raftstore.core.agreement import Agreement
from raftstore.core.core import Core
from raftstore.core.lease import ClusterClock
from raftstore.errors import StorageError
from raftstore.host import dispatch
from raftstore.node import runtime
from raftstore.node.calls.attach import Attachment
from raftstore.node.disk.persistence import DiskWatch, Persistence
from raftstore.node.environment import Watchdog
from raftstore.node.node import Node
from raftstore.node.runtime import Runtime
from raftstore.node.serving.lease_regained import LeaseRegained
from raftstore.node.serving.promises import Promises
from raftstore.node.serving.releaser import Releaser
from raftstore.ownership import nodes
from raftstore.raft.election import Elections
from raftstore.raft.journal import DiskState, HardenedJournal
from raftstore.raft.node import HardenedSyncObj


def _never_notified(original: Any) -> Any:
    return lambda self, lost, reason: None


def _writes_no_vote(original: Any) -> Any:
    """A granted vote and its term are not written until the next entries are."""

    def on_request_vote(self: Any, peer: str, message: Any, now: int) -> None:
        journal = self.journal

        def remember(term: int, voted_for: str | None) -> None:
            journal.term, journal.voted_for = term, voted_for
            journal.owes = True

        journal.setCurrentTerm = remember
        try:
            original(self, peer, message, now)
        finally:
            del journal.setCurrentTerm

    return on_request_vote


def _writes_what_it_owes(original: Any) -> Any:
    def add(self: Any, command: bytes, idx: int, term: int) -> None:
        if vars(self).pop("owes", False):
            self.submitted = self.hard_state_job = self._storage.set_hard_state(self.term, self.voted_for)
        original(self, command, idx, term)

    return add


def _settles_nothing(original: Any) -> Any:
    return lambda self, machine: None


def _keeps_after_snapshot(original: Any) -> Any:
    return lambda self: None


def _local_is_good_enough(self: Any, timeout_ms: int | None, deliver: Any) -> None:
    """A read is answered from the local replica immediately, however stale it is."""
    deliver(None)


def _revokes_last(original: Any) -> Any:
    """Sessions that an entry takes away are removed only after its results, one of which may renew the lease."""

    def apply(self: Any, index: int, term: int, payload: bytes) -> None:
        note_change, report_lost = self._note_change, self._report_lost
        changes: list[Any] = []

        def note_all() -> None:
            assigned: list[Any] = []
            for record in changes:
                note_change(record, assigned)
            report_lost()
            for record in assigned:
                self._observer.assigned(record)

        self._note_change = lambda record, assigned: changes.append(record)
        self._report_lost = note_all
        try:
            original(self, index, term, payload)
        finally:
            del self._note_change, self._report_lost

    return apply


def _refuses_large_entries(original: Any) -> Any:
    """The size limit for new entries is also applied to entries that are already in the log."""

    def append(self: Any, entries: Any) -> int:
        if any(len(entry[0]) > 2 * self._config.limits.entry_bytes_max for entry in entries):
            raise StorageError("an entry is larger than limits.entry_bytes_max allows")
        return original(self, entries)  # type: ignore[no-any-return]

    return append


def _remembers_the_lost(original: Any) -> Any:
    def fence(self: Any, *reason: str) -> Any:
        lost = original(self, *reason)
        vars(self).setdefault("lapsed", []).extend(lost)
        return lost

    return fence


async def _all_come_back(self: Any) -> None:
    """A node resumes every session that it lost with its lease, without checking who owns it now."""
    owned = self._runtime.owned
    for session_id, epoch in vars(owned).pop("lapsed", ()):
        owned.grant(session_id, epoch, 1 << 62)


_WAITS = "yield self._wait_for_program(departure)"
_RELEASE_LAST = """answer = yield propose(request)
try: yield self._application.release(departure.session_id, is_background=False)
except Exception: pass
return answer"""
_ignores_gaps = attribute(lease.LeaseKeeper, "_report_gap", lambda _: lambda self, until_ns, reason: False)

NODE_MUTANTS: dict[str, Defect] = {
    "stall-limit-ignores-the-lease": Defect(
        "A pause of a second ends all handles, although the lease holds.",
        "needless_end",
        edit(with_fitting_stall_limit, " or timing.lease_ttl_ms", ""),
    ),
    "watchdog-outwaits-the-lease": Defect(
        "The watchdog reports a stall only after the whole limit, when other nodes may already act.",
        "fenced",
        edit(Watchdog._limit_ns, "if lease_ns <= 0:", "if True:"),
    ),
    "short-stall-unreported": Defect(
        "After a stall that the watchdog missed, `owns()` is true again without any callback reporting the gap.",
        "fenced",
        _ignores_gaps,
    ),
    "late-renewal-unreported": Defect(
        "A `renew` that commits after the TTL has expired makes `owns()` true again without a callback.",
        "fenced or recipe",
        several(
            edit(lease.Owned.renew, "if self._now_ns() < previous_ns:", "if True:"),
            edit(lease.Owned.renew, "return self._now_ns() < previous_ns", "return True"),
        ),
    ),
    "regained-without-a-callback": Defect(
        "A node resumes acting for a session after a gap without calling `on_assigned`.",
        "fenced",
        edit(LeaseRegained._decide, "self._application.accept([to_session(record)])", "pass"),
    ),
    "released-after-the-freeze": Defect(
        "A gateway stops a session's traffic only after the cluster has frozen the session.",
        "two_gateways",
        several(
            edit(Releaser._stop_serving, _WAITS, f"True if departure.cause is not Cause.STOP else ({_WAITS})"),
            edit(Releaser._give_up, 'return cast("Answer", (yield propose(request)))', _RELEASE_LAST),
        ),
    ),
    "loss-told-only-to-releasers": Defect(
        "A program without `on_release` is not notified when another node takes a session.",
        "fenced",
        edit(Releaser._stop_serving, "if is_notified:", "if True:"),
    ),
    "attached-without-the-owner": Defect(
        "A gateway serves a newly arrived client without asking the session's owner.",
        "two_gateways",
        edit(Attachment.attempt, "release = self.fetch.in_hand(record)", "return to_session(record)\nrelease = None"),
    ),
    "promise-not-awaited": Defect(
        "A node gives a session away while its `promise` to another process is still valid.",
        "promise",
        several(
            attribute(Promises, "_earliest_ns", lambda _: lambda self, request: 0),
            edit(Releaser.release, "self._promises.is_running(departure.session_id)", "False"),
        ),
    ),
    "promise-outlasts-the-lease": Defect(
        "A `promise` extends beyond the end of the node's lease.",
        "promise",
        attribute(lease.Owned, "ends_ns", lambda _: lambda self, session_id: 1 << 62),
    ),
    "not-named-after-an-outage": Defect(
        "After regaining its lease, a node does not report the sessions that are still bound to it.",
        "liveness",
        attribute(LeaseRegained, "tick", lambda _: lambda self: None),
    ),
    "regained-although-taken": Defect(
        "After regaining its lease, a node resumes sessions that other nodes have taken over.",
        "dual_owner",
        several(
            attribute(lease.Owned, "fence", _remembers_the_lost),
            attribute(LeaseRegained, "_decide_all", lambda _: _all_come_back),
        ),
    ),
    "lease-from-the-answer": Defect(
        "A node measures its lease from the response instead of from before it sent the renewal.",
        "dual_owner",
        edit(lease.LeaseKeeper._answered, "sent_ns + lease_ns", "self._clock.now_ns() + lease_ns"),
    ),
    "lease-ignored": Defect(
        "`owns()` does not check the lease.",
        "dual_owner",
        edit(lease.Owned.keep_until, "min(until_ns, self.lease_until_ns)", "until_ns"),
    ),
    "drift-ignored": Defect(
        "A node uses the full lease, as if clocks never drifted.",
        "dual_owner",
        edit(replica.Replica.holder_lease_ns, " - drift_ppm", ""),
    ),
    "cluster-clock-ahead": Defect(
        "A node's estimate of cluster time is ahead of the real value.",
        "pace",
        edit(ClusterClock.anchor, "= cluster_ms", "= cluster_ms + 3_000"),
    ),
    "late-commit-owned": Defect(
        "A node acts for a session whose binding committed after its caller gave up.",
        "unconfirmed",
        edit(replica.Replica._take_binding, "if waits:", "if True:"),
    ),
    "given-up-still-owned": Defect(
        "A node still acts for a session that it is giving up.",
        "gives_up",
        attribute(lease.Owned, "begin_giving_up", lambda _: lambda self, session_id, reason="": None),
    ),
    "fenced-callback-missing": Defect(
        "The gateway is not notified that it must stop acting.",
        "fenced",
        attribute(dispatch.Dispatcher, "fenced", _never_notified),
    ),
    "owned-across-snapshot": Defect(
        "A node keeps acting for a session, although a snapshot shows another owner.",
        "held",
        attribute(replica.Replica, "_revoke_what_is_lost", _keeps_after_snapshot),
    ),
    "snapshot-forgets-callers": Defect(
        "Callers whose entry was replaced by a snapshot get no result.",
        "acknowledged",
        attribute(replica.Replica, "_settle_from", _settles_nothing),
    ),
    "vote-not-persisted": Defect(
        "A vote is not written to disk.",
        "leaders",
        several(
            attribute(Elections, "_on_request_vote", _writes_no_vote),
            attribute(HardenedJournal, "add", _writes_what_it_owes),
        ),
    ),
    "read-from-the-replica": Defect(
        "A linearizable read is answered from the local replica.",
        "shared_table",
        attribute(runtime.Runtime, "read", lambda _: _local_is_good_enough),
    ),
    "flush-forgotten": Defect(
        "A node leaves messages in its links until its next step.",
        "exception",
        edit(Core.on_durable, "self._links.flush()", "pass"),
    ),
    "forward-lost": Defect(
        "Operations that were sent to a lost leader are not resent.",
        "liveness",
        several(
            edit(
                peer_exchange.PeerExchange.follow_leader,
                "self.resend_at_ns = None",
                "if not refused: return\nself.resend_at_ns = None",
            ),
            edit(Core._time_out_callers, "self.replica.finish(ticket, answer, now)", "pass"),
        ),
    ),
    "answers-of-former-processes": Defect(
        "A node accepts results that were meant for its previous process.",
        "node_failed",
        edit(replica.Replica.apply, " and incarnation == self.incarnation", ""),
    ),
    "struck-off-after-answers": Defect(
        "A node stops acting for a lost session only after all results of the same entry, and ignores the gap in its "
        "lease.",
        "dual_owner",
        several(attribute(replica.Replica, "apply", _revokes_last), _ignores_gaps),
    ),
    "lease-read-after-list": Defect(
        "`owns()` reads the lease after the owned set, so a renewal in between counts.",
        "torn_answer",
        several(
            edit(lease.Owned.owns, "until == self._own_until_ns", "True"),
            edit(lease.Owned.owns, "now < until", "now < self._own_until_ns"),
        ),
    ),
    "unknown-told-as-no": Defect(
        "A caller is told that nothing happened, although the outcome is unknown.",
        "acknowledged",
        edit(
            Core._time_out_callers, "answer, now)", "answer._replace(decided=True, reason=Reason.REQUEST_EXPIRED), now)"
        ),
    ),
    "restarted-voter-promised-nothing": Defect(
        "A restarted voter supports a candidate immediately.",
        "linearizable",
        attribute(Elections, "_may_have_heard_leader", lambda _: lambda self, now: None),
    ),
    "entry-bound-where-stored": Defect(
        "A lowered size limit also rejects entries that are already in the log.",
        "node_failed",
        attribute(Persistence, "append", _refuses_large_entries),
    ),
    "hanging-disk-unnoticed": Defect(
        "A hanging disk goes undetected.",
        "node_failed",
        attribute(DiskWatch, "state", lambda _: property(lambda self: DiskState.FINE)),
    ),
    "short-disks-lead-in-turn": Defect(
        "A leader whose disk is nearly full transfers leadership to a node whose disk is just as full.",
        "restless",
        edit(HardenedSyncObj._is_eligible, " and progress.disk_is_fine", ""),
    ),
    "states-not-compared": Defect(
        "A node assumes that its own state is correct, whatever the others report.",
        "liveness",
        edit(Agreement.note, "if right and right != [own]:", "if False:"),
    ),
    "forked-child-owns": Defect(
        "A forked child still owns sessions.",
        "fork",
        attribute(Runtime, "forget_after_fork", lambda _: lambda self: None),
    ),
    "renewal-shortens": Defect(
        "A renewal without a TTL cuts a longer one down to the default.",
        "cluster_time",
        edit(Node._renew_without_shortening, "max(default_ms, left_ms)", "default_ms"),
    ),
    "former-lease-forgotten": Defect(
        "A new process does not wait for the lease of the previous one.",
        "dual_owner",
        edit(nodes.join, "max(node.fence_until_ms, node.lease_until_ms)", "0"),
    ),
}
