"""The defects that `test` convicts: at least one for each rule of the store."""

from jepsen_like.defects.defect import Defect, of_the_simulator
from jepsen_like.defects.handles import DETACH_FAILS
from jepsen_like.rules import store as rules
from jepsen_like.sim.patching import edit, several
from raftstore.audit import verify
from raftstore.core import lease
from raftstore.core.core import Core
from raftstore.core.proposals import Proposals
from raftstore.node.calls.attach import Attachment
from raftstore.node.requests.admission import Admission
from raftstore.ownership import records, sweep, transitions
from raftstore.ownership.machine import Step
from raftstore.raft.node import HardenedSyncObj
from raftstore.storage import wal, wal_reading

_CHECKS_VERSION = "record.state_version != op[EXPECTED_VERSION_AT]"
_HAS_EXPIRED = "now_ms >= record.expires_at_ms"
_WRITES_EVENT = "machine.event_seq = number = machine.event_seq + 1"
_WITHOUT_ITS_END = 'data[: max(HEADER_BYTES, content_end(data) - 2_000)].ljust(len(data), b"\\0")'
_EXTENDS_TTL = """if record is not None and reason is Reason.VERSION_MISMATCH and record.state == ATTACHED:
    self.sessions[record.session_id] = record._replace(expires_at_ms=record.expires_at_ms + 1_000)
return (reason, record)"""

_DEFECTS = [
    of_the_simulator("failover-before-lapse", rules.NEVER_TWO, "partition"),
    of_the_simulator("begins-while-owned", rules.NEVER_TWO, "partition"),
    Defect(
        "anyone-may-change",
        rules.ONLY_OWNER,
        "A node may change a session that it does not own.",
        edit(transitions._owner, "record.owner != actor.node_id", "False"),
    ),
    Defect(
        "old-binding-stays",
        rules.ONE_BINDING,
        "A reattach succeeds, but the session keeps its previous binding.",
        edit(transitions._reattach, r'"\n".join(binding)', r'record.binding or "\n".join(binding)'),
    ),
    Defect(
        "failover-needs-no-lease",
        rules.FAILOVER,
        "A failover does not wait for the owner's lease.",
        edit(transitions._successor, "is_lost(step.nodes.get(record.owner), step.now_ms)", "True"),
    ),
    Defect(
        "owner-outlives-lease",
        rules.LEASE,
        "A node believes that its lease is twice as long.",
        edit(lease.LeaseKeeper._answered, "sent_ns + lease_ns", "sent_ns + 2 * lease_ns"),
        "partition",
    ),
    of_the_simulator("promise-not-awaited", rules.PROMISE),
    Defect(
        "transfer-needs-no-resume",
        rules.MOVE,
        "A transfer ends the freeze, so nobody resumes the session.",
        edit(transitions._transfer, "transferred=True,", "state=RECOVERING,"),
    ),
    of_the_simulator("frozen-may-bind", rules.FROZEN),
    Defect(
        "drained-node-takes-sessions",
        rules.DRAIN,
        "A drained node accepts new sessions.",
        edit(transitions._why_no_life, "actor.draining", "False"),
    ),
    Defect(
        "sticky-node-answers-for-all",
        rules.STICKY,
        "A sticky node looks for any session in its own log.",
        edit(Admission.why_elsewhere, "named == self.node_id", "True"),
    ),
    Defect(
        "stale-version-accepted",
        rules.VERSION_CHECKED,
        "The owner may expect an older version.",
        edit(transitions._owner, _CHECKS_VERSION, _CHECKS_VERSION.replace("!=", "<")),
    ),
    of_the_simulator("reattach-without-version", rules.VERSION_CHECKED),
    of_the_simulator("failover-without-version", rules.VERSION_CHECKED, "pause"),
    of_the_simulator("version-not-raised", rules.VERSION_STEP),
    of_the_simulator("transfer-keeps-epoch", rules.EPOCH),
    of_the_simulator("failover-keeps-epoch", rules.EPOCH, "pause"),
    of_the_simulator("value-lost-in-a-move", rules.VALUE),
    of_the_simulator("read-from-the-replica", rules.FRESH_READ, "partition"),
    of_the_simulator("log-never-synced", rules.SYNCED),
    of_the_simulator("acknowledge-before-sync", rules.SYNC_FIRST, "disk"),
    of_the_simulator("leader-counts-itself-before-sync", rules.SYNC_FIRST, "disk"),
    Defect(
        "restart-drops-the-log-end",
        rules.CRASH,
        "A node that starts takes the last entries of its log for a partial write.",
        edit(wal_reading.read_log, "contents, data, keep_after", f"contents, {_WITHOUT_ITS_END}, keep_after"),
        "kill",
    ),
    of_the_simulator("failed-sync-ignored", rules.FAILED_WRITE, "disk"),
    Defect(
        "partial-write-unreported",
        rules.PARTIAL_WRITE,
        "A node removes a partial write without a security event.",
        edit(wal.Wal.repair, "tail.dirty_end > mark_end", "False"),
        "disk",
    ),
    Defect(
        "last-write-wins",
        rules.SERIAL,
        "Of several values for the same version, each replaces the one before.",
        edit(transitions._owner, _CHECKS_VERSION, f"op[0] != ops.set_value.number and {_CHECKS_VERSION}"),
    ),
    Defect(
        "loser-is-misinformed",
        rules.RACE,
        "The loser of a race is told that the session does not exist.",
        edit(Attachment._check_nonce, "Reason.OWNERSHIP_CONFLICT", "Reason.SESSION_NOT_FOUND"),
    ),
    Defect(
        "replay-accepted",
        rules.REPLAY,
        "A reattach accepts a nonce that was spent.",
        edit(transitions._reattach, "nonce <= record.nonce", "False"),
    ),
    Defect(
        "nonce-lost-with-the-binding",
        rules.REPLAY,
        "A session forgets its nonce when it loses its binding.",
        edit(records.recovering, "row[NONCE_AT]", "0"),
    ),
    Defect(
        "stranger-hears-of-a-version",
        rules.REASON,
        "A node that does not own a session is told that its version is wrong.",
        edit(transitions._owner, "Reason.OWNERSHIP_CONFLICT", "Reason.VERSION_MISMATCH"),
    ),
    Defect(
        "refusal-extends-the-ttl",
        rules.NO_EFFECT,
        "A request with a wrong version is refused, but extends the session's TTL.",
        edit(Step.refuse, "return (reason, record)", _EXTENDS_TTL),
    ),
    Defect(
        "proposed-request-is-refused",
        rules.NO_EFFECT,
        "A leader that steps down refuses the requests in its log, which can still commit.",
        edit(Proposals.send_again, "ticket.group = None", "ticket.group = None\nticket.proposed = False"),
        "partition",
    ),
    of_the_simulator("deadline-not-checked", rules.DEADLINE, "partition"),
    Defect(
        "outcome-never-learned",
        rules.OUTCOME,
        "A node forgets a request of unknown outcome as soon as that is decided.",
        edit(Proposals.outcome, "self._decided.get(seq)", "None"),
        "partition",
    ),
    Defect(
        "leader-commits-alone",
        rules.MINORITY,
        "A leader acknowledges a change without a majority.",
        edit(HardenedSyncObj._held_by_majority, "self.quorum)", "1)"),
        "partition",
    ),
    Defect(
        "cut-off-node-queues-requests",
        rules.FAIL_CLOSED,
        "A node without a majority or a lease keeps requests for later.",
        edit(Core.why_not_taken, "self.why_refused()", "None"),
        "partition",
    ),
    Defect(
        "deny-terminates",
        rules.DENY,
        "A session whose owner is lost is ended, unless somebody takes it over at once.",
        edit(sweep.overdue, 'record.policy == "terminate" and ', ""),
        "pause",
    ),
    Defect(
        "terminate-waits",
        rules.TERMINATE,
        "The policy terminate works like deny.",
        several(
            edit(sweep.overdue, 'record.policy == "terminate"', "False"),
            edit(sweep.ended_with_owner, 'record.policy != "terminate"', "True"),
        ),
        "pause",
    ),
    of_the_simulator("ttl-not-checked", rules.TTL),
    Defect(
        "expired-sessions-stay",
        rules.TTL,
        "The cluster never ends a session whose TTL has expired.",
        edit(sweep.overdue, _HAS_EXPIRED, "False"),
    ),
    of_the_simulator("renewal-shortens", rules.RENEWAL),
    Defect(
        "ended-session-reattaches",
        rules.ENDED,
        "A reattach continues a session that has ended.",
        edit(
            transitions.why_refused,
            "ended = ",
            "if op[0] == ops.reattach.number and record.state == r.TERMINATED:\n    return None\nended = ",
        ),
    ),
    of_the_simulator("audit-event-dropped", rules.AUDIT_CHANGE),
    Defect(
        "silent-transfer",
        rules.AUDIT_CHANGE,
        "A transfer has no audit event.",
        edit(Step.commit, _WRITES_EVENT, f'if reason == "TRANSFER":\n    return (None, new)\n{_WRITES_EVENT}'),
    ),
    Defect(
        "silent-refusal",
        rules.AUDIT_REFUSAL,
        "The refusal of a replay has no audit event.",
        edit(Step.refuse, "self.note(", "reason is Reason.REPLAY_DETECTED or self.note("),
    ),
    Defect(
        "chain-not-verified",
        rules.AUDIT_CHAIN,
        "`audit verify` does not compute the hash chain.",
        edit(verify._Walk.end_of_batch, "self.batch_is_whole and ", "False and "),
    ),
    DETACH_FAILS._replace(rule=rules.STAYS_UP),
]

STORE_DEFECTS = {defect.name: defect for defect in _DEFECTS}
