"""The rules that `test` tries, in the order of its table, and the rule that each checker's errors break."""

from jepsen_like.checkers import (
    acknowledged,
    audit_chain,
    cluster_time,
    dual_owner,
    eras,
    failovers,
    leaders,
    linearizable,
    lost_owners,
    quorumless,
    unconfirmed,
    versions,
)
from jepsen_like.rules.rule import Finding, Rule

STORE_RULES: list[Rule] = []


def _rule(name: str, text: str) -> Rule:
    STORE_RULES.append(Rule(name, text))
    return STORE_RULES[-1]


# Never two
NEVER_TWO = _rule("never-two", "The previous owner has stopped when the next one begins.")
ONLY_OWNER = _rule("only-owner", "Only the owner changes a session, or acts for it.")
ONE_BINDING = _rule("one-binding", "A session has one binding, and a new one replaces it.")
FAILOVER = _rule("failover", "A failover waits until the owner's lease has expired.")
LEASE = _rule("lease", "An owner that is cut off or paused stops within its lease.")
PROMISE = _rule("promise", "A session stays with its owner for as long as that promised.")
MOVE = _rule("move", "A migration freezes, transfers and resumes, in that order.")
FROZEN = _rule("frozen", "A frozen session accepts no binding.")
DRAIN = _rule("drain", "A drained node has moved its sessions, and takes no more.")
STICKY = _rule("sticky", "Only the node that its id names serves a sticky session.")

# Never back
VERSION_CHECKED = _rule("version-checked", "A change that expects another version is refused.")
VERSION_STEP = _rule("version-step", "Each transition raises the version by exactly one.")
EPOCH = _rule("epoch", "Each change of owner raises the epoch.")
VALUE = _rule("value", "The next owner finds the last acknowledged value.")
FRESH_READ = _rule("fresh-read", "A read at any node shows every acknowledged change.")
SYNCED = _rule("synced", "A majority syncs its log for each change.")
SYNC_FIRST = _rule("sync-first", "An acknowledgement waits for a majority's slow syncs.")
CRASH = _rule("crash", "What was acknowledged survives a crash of all nodes.")
FAILED_WRITE = _rule("failed-write", "Nothing is acknowledged while the disks of a majority fail.")
PARTIAL_WRITE = _rule("partial-write", "A partial write is undone, and reported as a security event.")

# Refuse rather than guess
SERIAL = _rule("serial", "Concurrent changes take effect one after another.")
RACE = _rule("race", "One of two racing nodes wins. The other hears of a conflict.")
REPLAY = _rule("replay", "A nonce is accepted once, and only acceptance spends it.")
REASON = _rule("reason", "A refusal gives the reason that its situation calls for.")
NO_EFFECT = _rule("no-effect", "A refused request has no effect, now or later.")
DEADLINE = _rule("deadline", "A request of unknown outcome is void after its deadline.")
OUTCOME = _rule("outcome", "A node learns what became of a request of unknown outcome.")
MINORITY = _rule("minority", "The minority of a partition accepts no change.")
FAIL_CLOSED = _rule("fail-closed", "A node without a lease refuses at once, and leaves no doubt.")
DENY = _rule("deny", "With the policy deny, a lost owner's session waits.")
TERMINATE = _rule("terminate", "With the policy terminate, a lost owner's session ends.")
TTL = _rule("ttl", "A session ends exactly when its TTL expires.")
RENEWAL = _rule("renewal", "A renewal without a TTL never shortens a session.")
ENDED = _rule("ended", "A session that has ended accepts no change.")

# Everything is explained
AUDIT_CHANGE = _rule("audit-change", "Each transition has one audit event that says who asked.")
AUDIT_REFUSAL = _rule("audit-refusal", "Each refusal by the cluster has an audit event.")
AUDIT_CHAIN = _rule("audit-chain", "Verification shows when an audit trail was altered.")

# No harm
STAYS_UP = _rule("stays-up", "No node exits on its own, unless its disk fails.")

STORE_FINDINGS = [
    Finding(NEVER_TWO, dual_owner.NAME),
    Finding(EPOCH, dual_owner.NAME, dual_owner.SAME_EPOCH),
    Finding(FAILOVER, failovers.NAME),
    Finding(ONLY_OWNER, unconfirmed.NAME),
    Finding(VERSION_STEP, versions.NAME),
    Finding(CRASH, versions.NAME, versions.LOST),
    Finding(FRESH_READ, versions.NAME, versions.WENT_BACK),
    Finding(AUDIT_CHANGE, acknowledged.NAME),
    Finding(NO_EFFECT, acknowledged.NAME, acknowledged.REFUSED),
    Finding(VERSION_STEP, acknowledged.NAME, acknowledged.TWICE),
    Finding(DEADLINE, acknowledged.NAME, acknowledged.LATE),
    Finding(SERIAL, linearizable.NAME),
    Finding(SERIAL, leaders.NAME),
    Finding(AUDIT_CHAIN, audit_chain.NAME),
    Finding(LEASE, quorumless.NAME, quorumless.ACTED),
    Finding(MINORITY, quorumless.NAME, quorumless.ANSWERED),
    Finding(FAIL_CLOSED, quorumless.NAME),
    Finding(TTL, cluster_time.NAME),
    Finding(CRASH, eras.NAME),
    Finding(TERMINATE, lost_owners.NAME),
]
