"""The run that finds each planted defect without a schedule, and what a check must report. `replay` runs them.

If a seed no longer finds its defect, `python -m jepsen_like mutants --search NAME` prints another one to store here.
"""

from __future__ import annotations

from typing import NamedTuple

from jepsen_like.sim.scenes import Scene, ailing, busy_servers, busy_writers, callers, calm, races, under, usual
from jepsen_like.sim.script import SESSIONS
from raftstore.config.tables import BALANCED, FLOATING, SHARED
from raftstore.protocol.ops import BULK_ENTRY_BYTES_MIN


class Finding(NamedTuple):
    """A run that fails with a defect, and passes without it."""

    scene: Scene
    seed: int


CALLERS = callers()
ISOLATION = under("isolate", callers())
VALUES = callers(has_values=True)
PROMISES = under("isolate", callers(has_promises=True))
SHORT_STALLS = under("short_stall", callers(), every_ms=1_500)
POWER_CUTS = under("power_all", callers(snapshot_every_entries=20, sync_max_ms=40), every_ms=2_000)
SLOW_RESTARTS = under("power_all", callers(sync_max_ms=100), every_ms=2_000)
RESTORE = under("restore", callers(), every_ms=8_000)
CLONES = under("clone", callers(12), every_ms=2_000)
REVOCATIONS = under("revoke revoke settings", callers(), every_ms=1_000)
SHORT_TTL = callers(sessions=SESSIONS | {"ttl_default_ms": 1_000}, gather_ms=20)
MOVES = calm("moves", FLOATING)

FINDINGS: dict[str, Finding] = {
    # Leases, answers and `owns()`
    "short-stall-unreported": Finding(SHORT_STALLS, 2),
    "regained-without-a-callback": Finding(SHORT_STALLS, 0),
    "released-after-the-freeze": Finding(CALLERS, 2),
    "loss-told-only-to-releasers": Finding(callers(releases=False), 0),
    "attached-without-the-owner": Finding(CALLERS, 3),
    "promise-not-awaited": Finding(PROMISES, 0),
    "promise-outlasts-the-lease": Finding(PROMISES, 0),
    "lease-ignored": Finding(ISOLATION, 1),
    "cluster-clock-ahead": Finding(ISOLATION, 0),
    "given-up-still-owned": Finding(CALLERS, 0),
    "fenced-callback-missing": Finding(ISOLATION, 0),
    "read-from-the-replica": Finding(CALLERS, 4),
    "flush-forgotten": Finding(CALLERS, 0),
    "forward-lost": Finding(ISOLATION, 0),
    "answers-of-former-processes": Finding(SLOW_RESTARTS, 0),
    "lease-read-after-list": Finding(under("pause isolate", callers(), every_ms=2_000), 1),
    "short-disks-lead-in-turn": Finding(under("short", callers(12), every_ms=12_000), 0),
    "forked-child-owns": Finding(under("fork", callers()), 0),
    "former-lease-forgotten": Finding(under("former", callers()), 0),
    # The ownership machine
    "failover-before-lapse": Finding(ISOLATION, 0),
    "takeover-before-lapse": Finding(under("isolate", callers(takeover="auto")), 0),
    "reattach-without-version": Finding(CALLERS, 1),
    "old-incarnation-accepted": Finding(SLOW_RESTARTS, 0),
    "transfer-keeps-epoch": Finding(CALLERS, 0),
    "failover-keeps-epoch": Finding(ISOLATION, 0),
    "frozen-may-bind": Finding(CALLERS, 3),
    "audit-event-dropped": Finding(CALLERS, 0),
    "version-not-raised": Finding(CALLERS, 0),
    "table-without-version": Finding(callers(3, every_ms=10), 0),
    "bulk-change-cut-short": Finding(callers(4, every_ms=20, entry_bytes=BULK_ENTRY_BYTES_MIN), 0),
    "value-lost-in-a-move": Finding(VALUES, 0),
    "value-not-replaced": Finding(VALUES, 0),
    "value-survives-the-end": Finding(VALUES, 0),
    "lease-not-rearmed": Finding(under("orphan", callers()), 1),
    "ttl-not-checked": Finding(SHORT_TTL, 1),
    # The rules of `attach`
    "attach-always-creates": Finding(races, 0),
    "expected-epoch-ignored": Finding(races, 0),
    "attach-creates-with-defaults": Finding(races, 0),
    "newest-request-gives-up": Finding(races, 4),
    "loser-called-a-replay": Finding(races, 0),
    "loser-left-in-doubt": Finding(races, 0),
    "repetition-called-a-replay": Finding(races, 0),
    "older-request-goes-first": Finding(races, 1),
    "used-nonce-goes-on": Finding(races, 0),
    "deadline-always-blamed": Finding(races, 0),
    "replay-leaves-no-trace": Finding(races, 0),
    # `SessionHost`
    "replaced-handle-stays-live": Finding(busy_servers, 0),
    "handle-ignores-the-lease": Finding(busy_servers, 0),
    "handle-comes-back": Finding(busy_servers, 3),
    "bound-before-the-release": Finding(busy_servers, 0),
    "token-not-spent": Finding(busy_servers, 0),
    "counter-not-spent": Finding(busy_servers, 1),
    "replay-evicts": Finding(busy_servers, 0),
    "reconnect-into-any-life": Finding(busy_servers, 0),
    "if-unchanged-ignored": Finding(busy_writers, 0),
    "login-begins-two-lives": Finding(busy_servers, 0),
    "last-value-dropped": Finding(busy_servers, 0),
    "arrival-not-offered": Finding(busy_servers, 0),
    # Workers under overload
    "arrivals-not-paced": Finding(usual(15, "overload"), 10),
    "worker-lost-in-one-step": Finding(usual(10, "overload"), 24),
    "deadline-amid-the-slices": Finding(usual(10, "overload"), 30),
    # Gateways
    "served-under-two-names": Finding(usual(15, workload="gateway", mode=SHARED), 2),
    # Service and hooks
    "removals-shut-the-gate": Finding(calm("removals", clients=100, change_ms=200), 0),
    "releases-shut-the-gate": Finding(calm("removals", clients=50, change_ms=200, hooks=True), 1),
    "short-disk-keeps-clients": Finding(calm("short_for_good", change_ms=200), 0),
    "taken-without-an-order": Finding(calm("abandon", clients=30, change_ms=200, hooks=True), 0),
    "revived-without-a-release": Finding(calm("abandon", clients=30, change_ms=1_200, hooks=True), 0),
    "silence-is-a-refusal": Finding(calm("outage", change_ms=200, hooks=True), 0),
    "outage-releases-all": Finding(calm("outage", change_ms=200, hooks=True), 0),
    "releases-time-out-in-the-queue": Finding(calm("drains", clients=110, change_ms=1_200, hooks=True), 0),
    "any-timeout-accepted": Finding(calm("haste", change_ms=200), 0),
    "first-back-takes-all": Finding(calm("outage", change_ms=200), 1),
    "drain-skips-frozen": Finding(calm("drains", change_ms=200), 0),
    "moved-in-bulk-without-a-release": Finding(calm("drains", change_ms=200, hooks=True), 0),
    "drain-into-an-unfit-gateway": Finding(calm("hasty_drain", change_ms=200), 0),
    "undone-drain-goes-on": Finding(calm("undone_drain", clients=110, change_ms=200, hooks=True), 1),
    "hook-renews-seldom": Finding(calm("late_return", seconds=25, change_ms=200, hooks=True), 1),
    "stray-entry-is-a-report": Finding(calm("stray", change_ms=200), 0),
    "thawed-at-a-lost-owner": Finding(calm("stranded", seconds=14, change_ms=200, hooks=True), 0),
    "hook-keeps-lost-clients": Finding(calm("removals", change_ms=200, hooks=True), 0),
    # The modes `floating` and `balanced`
    "owner-insists-on-a-client": Finding(MOVES, 2),
    "fetched-client-installed-twice": Finding(MOVES, 0),
    "drain-releases-at-once": Finding(calm("drains", FLOATING), 1),
    "clients-leave-with-the-address": Finding(calm("drains", FLOATING), 0),
    "address-not-taken-over": Finding(calm("blackout", FLOATING), 0),
    "former-holder-announces": Finding(MOVES, 0),
    "fetched-before-the-announcement": Finding(MOVES, 1),
    "anybody-serves-clients": Finding(calm("blackout", FLOATING), 1),
    "holder-fetches-nobody": Finding(MOVES, 2),
    "takeover-spreads-clients": Finding(calm("blackout", FLOATING), 0),
    "announced-only-once": Finding(calm("late_request", FLOATING), 0),
    "unannounced-address-stays": Finding(calm("refused_for_good", FLOATING), 0),
    "failed-repetition-moves": Finding(calm("refused_holder", FLOATING, seconds=20), 0),
    "warm-behind-an-open-gate": Finding(MOVES, 0),
    "clients-pass-with-the-probes": Finding(MOVES, 0),
    "probes-pass-for-ever": Finding(MOVES, 0),
    "foreign-warm-clients-forgotten": Finding(MOVES, 0),
    "look-from-before-the-switch": Finding(MOVES, 0),
    "foreign-client-holds-all-up": Finding(MOVES, 0),
    "called-before-the-gate-opens": Finding(calm("blackout", FLOATING), 0),
    "warm-without-a-release": Finding(MOVES, 0),
    "removed-client-stays-warm": Finding(calm("removals", FLOATING), 0),
    "drain-pushes-at-once": Finding(calm("roaming drains", BALANCED, seconds=17), 0),
    "drained-gateway-stays-ready": Finding(calm("drains", BALANCED), 0),
    "handshake-lets-packets-pass": Finding(calm("rehash", BALANCED), 0),
    "hint-is-a-proof": Finding(calm("strangers", BALANCED), 0),
    "proof-used-again": Finding(calm("rehash", BALANCED), 0),
    "proof-never-expires": Finding(calm("roaming sick", BALANCED, seconds=30), 0),
    "hints-ignored": Finding(calm("roaming blackout", BALANCED, seconds=17), 0),
    "calls-without-a-pause": Finding(calm("strangers", BALANCED), 0),
    "unhealthy-gateway-fetches": Finding(calm("sick", BALANCED), 2),
    "takeover-left-to-fetches": Finding(calm("roaming blackout", BALANCED, seconds=17), 0),
    # Health
    "heard-client-excuses-all": Finding(ailing("no_forwarding", SHARED), 3),
    "silence-moves-again": Finding(ailing("clients_leave", SHARED, has_many_clients=True), 3),
    "heard-for-ever": Finding(ailing("closed_port", SHARED), 3),
    "failed-probe-keeps-the-rank": Finding(ailing("false_probe", SHARED), 3),
    "old-report-believed": Finding(ailing("false_alarms", SHARED), 3),
    "all-troubles-rank-alike": Finding(ailing("false_alarms cut_cable", SHARED), 3),
    "sessions-wait-for-the-data-path": Finding(ailing("programs_fail", SHARED), 3),
    "half-a-client-shuts-the-gate": Finding(ailing("programs_fail newcomers", SHARED), 3),
    "giving-up-costs-the-vote": Finding(ailing("program_fails", SHARED), 3),
    "resigned-for-good": Finding(ailing("program_fails", SHARED), 3),
    "busy-counts-as-hung": Finding(ailing("busy", SHARED), 3),
    "probe-outweighs-clients": Finding(ailing("false_probe", BALANCED), 3),
    "silence-is-unhealthy": Finding(ailing("clients_leave", BALANCED, has_many_clients=True), 3),
    "last-gateway-takes-nobody": Finding(ailing("false_alarms rehash", BALANCED), 3),
    "last-gateway-fails-the-check": Finding(ailing("false_alarms cut_cable", BALANCED), 3),
    "deaf-holder-is-healthy": Finding(
        ailing("deaf_holder", FLOATING, has_many_clients=True, measures_traffic=False), 3
    ),
    "mark-of-the-address-ignored": Finding(
        ailing("clients_leave", FLOATING, has_many_clients=True, measures_traffic=False), 3
    ),
    "outage-forgets-the-announcement": Finding(ailing("cloud_down outage newcomers", FLOATING), 3),
    "last-announcer-waits": Finding(ailing("cloud_down holder_pauses", FLOATING), 3),
    "dispute-lowers-the-rank": Finding(ailing("dispute", FLOATING), 3),
    "dispute-begins-a-trial": Finding(ailing("broken_standbys", FLOATING), 3),
    "nobody-is-tried": Finding(ailing("black_hole", FLOATING), 3),
    "silent-clients-do-not-ask": Finding(ailing("deaf_holder", FLOATING, has_many_clients=True), 3),
    "trials-never-rest": Finding(ailing("servers_down", FLOATING), 3),
    "address-never-returns": Finding(ailing("broken_standbys holder_pauses", FLOATING), 3),
    "any-answer-is-a-proof": Finding(ailing("broken_standbys holder_pauses", FLOATING), 3),
    # Changes of the cluster map
    "revocations-not-kept": Finding(REVOCATIONS, 1),
    "majority-revoked": Finding(REVOCATIONS, 0),
    "wiped-member-votes": Finding(under("amnesia", callers()), 1),
    # Cloned machines
    "copy-admitted": Finding(CLONES, 0),
    "refused-copy-keeps-running": Finding(CLONES, 4),
    "restart-taken-for-a-copy": Finding(CALLERS, 0),
    # Restored clusters
    "restored-numbers-go-on": Finding(RESTORE, 1),
    "former-cluster-let-in": Finding(RESTORE, 0),
    # Elections, replication and reads
    "commit-by-a-minority": Finding(ISOLATION, 0),
    "served-later-counts-at-once": Finding(ISOLATION, 0),
    "snapshot-rolls-back": Finding(under("churn", callers(snapshot_every_entries=20)), 0),
    # Disks
    "audit-never-synced": Finding(POWER_CUTS, 0),
    "audit-goes-on-behind-torn-line": Finding(POWER_CUTS, 2),
    "log-never-synced": Finding(POWER_CUTS, 0),
    "failed-sync-ignored": Finding(under("sync_error power_all", callers(), every_ms=1_500), 1),
    "torn-tail-accepted": Finding(POWER_CUTS, 6),
    "snapshot-clears-the-log": Finding(POWER_CUTS, 0),
    "snapshot-never-synced": Finding(POWER_CUTS, 0),
}

# Part of the message that must report a defect, where its check can also fail for other reasons.
WORDS: dict[str, str] = {
    "attach-always-creates": "although it had create=False",
    "expected-epoch-ignored": "although it expected epoch",
    "attach-creates-with-defaults": "created a session with the",
    "newest-request-gives-up": "although its nonce was unused",
    "loser-called-a-replay": "had a fresh nonce at its first read",
    "loser-left-in-doubt": "definitely had no effect",
    "repetition-called-a-replay": "repeated the last request at the owner",
    "older-request-goes-first": "a call with a higher nonce waited",
    "used-nonce-goes-on": "although its nonce was used up",
    "deadline-always-blamed": "DEADLINE_PASSED) ended after",
    "replay-leaves-no-trace": "left no trace",
    "replaced-handle-stays-live": "are both live",
    "handle-ignores-the-lease": "are both live",
    "handle-comes-back": "is true again",
    "lost-handle-never-ends": "has been false for",
    "bound-before-the-release": "before on_release had ended",
    "token-not-spent": "had spent its proof",
    "counter-not-spent": "had spent its proof",
    "replay-evicts": "which came too late",
    "reconnect-into-any-life": "in the life that began",
    "if-unchanged-ignored": "both replaced",
    "login-begins-two-lives": "began 2 lives",
    "last-value-dropped": "on_release returned",
    "arrival-not-offered": "is not offered",
    "deadline-counts-from-the-answer": "are both live",
    "deadline-beyond-the-lease": "are both live",
    "deadline-trusts-the-nodes-clock": "are both live",
    "goodbye-before-the-deadline": "are both live",
    "deadline-overtakes-events": "are both live",
    "deadline-without-the-events": "before the release event",
    "closed-connection-is-a-release": "are both live",
    "release-not-confirmed": "had not released it",
    "failed-release-costs-all-sessions": "whose deadline had not passed",
    "lost-worker-costs-the-others": "whose deadline had not passed",
    "dead-worker-keeps-its-sessions": "neither detached nor reassigned",
    "detach-spares-the-handle": "but its handle lives",
    "saves-race-each-other": "no order fits",
    "arrival-misses-a-save": "precedes begin",
    "saves-starve-their-handle": "commits of the handle's own saves",
    "no-arrival-after-a-pause": "is not offered",
    "late-last-value-ignored": "still unsaved",
    "last-value-waits-for-a-move": "still unsaved",
    "arrivals-not-paced": "lost its deadline to load alone",
    "worker-lost-in-one-step": "lost its deadline to load alone",
    "deadline-amid-the-slices": "before the release event",
    "heard-client-excuses-all": "could",
    "silence-moves-again": "moved it before",
    "heard-for-ever": "could",
    "failed-probe-keeps-the-rank": "reports itself healthy",
    "old-report-believed": "the same ailments",
    "all-troubles-rank-alike": "could",
    "sessions-wait-for-the-data-path": "its client is connected",
    "half-a-client-shuts-the-gate": "could",
    "giving-up-costs-the-vote": "vote",
    "busy-counts-as-hung": "makes progress",
    "probe-outweighs-clients": "hears from them",
    "silence-is-unhealthy": "no client answers",
    "last-gateway-takes-nobody": "could",
    "last-gateway-fails-the-check": "could",
    "deaf-holder-is-healthy": "could",
    "mark-of-the-address-ignored": "moved it before",
    "outage-forgets-the-announcement": "could",
    "last-announcer-waits": "could",
    "dispute-lowers-the-rank": "disputed",
    "dispute-begins-a-trial": "no cause",
    "nobody-is-tried": "could",
    "silent-clients-do-not-ask": "could",
    "trials-never-rest": "was tried",
    "address-never-returns": "could",
    "any-answer-is-a-proof": "could",
    "copy-admitted": "without a refusal",
    "refused-copy-keeps-running": "was admitted",
    "restart-taken-for-a-copy": "NODE_DUPLICATE",
}
