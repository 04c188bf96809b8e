"""The borders of the checkers of logins, reconnects, ends, listings and `attach`."""

from jepsen_like.checkers import attach_rules, ends, host_rules, listings, races
from tests.jepsen_like.exemptions.border import Border
from tests.jepsen_like.exemptions.events import (
    birth,
    call,
    ended,
    ended_at_node,
    event,
    frozen,
    handle,
    judged_by,
    of_handle,
    release,
    rot,
    terminated,
    transition,
)
from tests.jepsen_like.reference import MS

IN_DOUBT = "Maybe, or in part"
RESTORED = "what the old cluster last acknowledged"
CORRUPTED = "Memory is not corrupted"


# --- host_rules -------------------------------------------------------------------------------------------------------
def reconnect(ms, outcome, counter=1, **more):
    verified = {"cluster": "c", "state_version": 1}
    return call(ms, "reconnect", outcome, counter=counter, token=None, verified=verified, **more)


def bound(ms, version, called_ms, **more):
    return transition(ms, version, "Reattached", "reconnect", detail=f"t{called_ms}", **more)


called = judged_by(host_rules)
spent_once = judged_by(host_rules, reconnect(10, "info"), bound(11, 2, 10))
ended_for_a_call = judged_by(host_rules, birth(), handle(), ended_at_node(105), ended(105, "MOVED"))
during_a_replay = judged_by(
    host_rules, birth(), handle(), reconnect(10, "ok"), bound(11, 2, 10), reconnect(9_000, "fail")
)
frozen_during_a_claim = judged_by(
    host_rules, birth(), call(9_000, "login", "fail", replace=False, reason="SESSION_EXISTS"), frozen(9_001, 3)
)
TOLD_OF_AN_END = reconnect(100, "fail", reason="SESSION_TERMINATED")
LOSER = reconnect(100, "fail", reason="OWNERSHIP_CONFLICT")

HOST_RULES = [
    Border(
        host_rules.stories_by_session,
        'event["value"]["cluster"]',
        extremes=('event["index"]', '"c"'),
        quoting=RESTORED,
        inside=spent_once(reconnect(30, "info", cluster="restored"), bound(31, 3, 30, cluster="restored")),
        outside=[spent_once(reconnect(30, "info"), bound(31, 3, 30))],
    ),
    Border(
        host_rules._logins,
        '{"ok": (1,), "fail": (0,), "info": (0, 1)}[fields["outcome"]]',
        extremes=("range(3)", "()"),
        quoting=IN_DOUBT,
        inside=called(call(1, "login", "info"), birth(2, detail="t1")),
        outside=[
            called(call(1, "login", "fail"), birth(2, detail="t1")),
            called(call(1, "login", "ok")),
            called(call(1, "login", "info"), birth(2, detail="t1"), birth(3, 3, detail="t1")),
        ],
    ),
    Border(
        host_rules._explains,
        'call["value"].get("reason") == "SESSION_TERMINATED" and _has_ended(story, call, end)',
        quoting="unless its session has ended",
        inside=ended_for_a_call(TOLD_OF_AN_END, terminated(110), birth(200, 3)),
        outside=[
            ended_for_a_call(TOLD_OF_AN_END, transition(111, 2, "Resumed", "keep"), terminated(200, 3)),
            ended_for_a_call(reconnect(100, "fail", reason="REPLAY_DETECTED"), terminated(110)),
        ],
    ),
    Border(
        host_rules._explains,
        'call["value"].get("reason") == "OWNERSHIP_CONFLICT" and _has_lost_a_race(story, call)',
        quoting="The loser of a race",
        inside=ended_for_a_call(LOSER, reconnect(106, "ok", 2), bound(110, 2, 106)),
        outside=[
            ended_for_a_call(LOSER, reconnect(106, "ok", 2), bound(111, 2, 106)),
            ended_for_a_call(reconnect(100, "fail", reason="OVERLOADED"), reconnect(106, "ok", 2), bound(110, 2, 106)),
        ],
    ),
    Border(
        host_rules._explains,
        "any(_was_in_flight(call, veto, 0) for veto in vetoes)",
        quoting="a release that fails",
        inside=ended_for_a_call(reconnect(100, "fail"), event(110, "host_vetoed")),
        outside=[
            ended_for_a_call(reconnect(100, "fail"), event(111, "host_vetoed")),
            ended_for_a_call(reconnect(100, "fail"), event(104, "host_vetoed")),
            ended_for_a_call(reconnect(100, "fail"), event(110, "host_vetoed", node="n2")),
        ],
    ),
    Border(
        host_rules._explains,
        'call["value"]["call"] == "migrate"',
        quoting="a refused low-level",
        inside=ended_for_a_call(call(100, "migrate", "fail")),
        outside=[ended_for_a_call(call(100, "login", "fail"))],
    ),
    Border(
        host_rules._has_other_cause,
        'end["value"]["is_drained"] and handle.reason == "MOVED"',
        quoting="The node is drained",
        inside=during_a_replay(ended(9_001, "MOVED", is_drained=True)),
        outside=[during_a_replay(ended(9_001, "MOVED")), during_a_replay(ended(9_001, "REPLACED", is_drained=True))],
    ),
    Border(
        host_rules._has_other_cause,
        "handle.has_lapsed_by(end)",
        quoting="After too long a pause",
        inside=during_a_replay(of_handle(9_001, "handle_lapsed"), ended(9_001, "MOVED")),
        outside=[during_a_replay(of_handle(9_002, "handle_lapsed"), ended(9_001, "MOVED"))],
    ),
    Border(
        host_rules._only_claims_explain,
        "late_ns if _is_unknown(call) else 0",
        extremes=("10**18", "0"),
        quoting=IN_DOUBT,
        inside=frozen_during_a_claim(call(10, "login", "info")),
        outside=[
            frozen_during_a_claim(call(10, "login", "fail")),
            frozen_during_a_claim(call(10, "login", "info"), transition(5_021, 2, "Renewed", "renew")),
        ],
    ),
    Border(
        host_rules._may_evict,
        "AFTERMATH_NS if _is_unknown(call) else 0",
        extremes=("10**18", "0"),
        quoting=IN_DOUBT,
        inside=during_a_replay(reconnect(3_991, "info", 2), ended(9_001, "MOVED")),
        outside=[
            during_a_replay(reconnect(3_990, "info", 2), ended(9_001, "MOVED")),
            during_a_replay(reconnect(8_990, "fail", 2), ended(9_001, "MOVED")),
        ],
    ),
]


# --- races ------------------------------------------------------------------------------------------------------------
def conflict(**more):
    """Return a reconnect with a fresh counter that the winner's own node has refused."""
    proof = {"binding": "loser", "counter": 2, "token": None, "read": 1, "first_read": 1}
    return event(5, "host_reconnect", outcome="fail", reason="OWNERSHIP_CONFLICT", until=50 * MS, **proof, **more)


after_a_binding = judged_by(races, bound(20, 2, 1, snapshots=3))

RACES = [
    Border(
        races._is_forgotten,
        'made["incarnation"] != asked["incarnation"]',
        quoting="has restarted",
        inside=after_a_binding(conflict(incarnation="2", snapshots=0)),
        outside=[after_a_binding(conflict(snapshots=3))],
    ),
    Border(
        races._is_forgotten,
        'asked.get("snapshots", 0) > made.get("snapshots", 0)',
        quoting="from a snapshot in between",
        inside=after_a_binding(conflict(snapshots=4)),
        outside=[after_a_binding(conflict(snapshots=3))],
    ),
]


# --- ends -------------------------------------------------------------------------------------------------------------
def end(*, force=False):
    """Return a successful call from 10 ms to 30 ms."""
    asked = call(10, "end", "ok", ends_with="END", force=force, read=1, was_living=True, until=30 * MS)
    return [asked, event(30, "end_returned", ends_with="END", had_session=True)]


after_an_end = judged_by(ends, birth(), end(), terminated(20, reason="END"))
after_a_veto = judged_by(ends, birth(), handle(), ended(15, "END"), release(16, "fail"))
without_an_end = judged_by(ends, birth(), end())

ENDS = [
    Border(
        ends._covered,
        'handle.made < call["index"]',
        quoting=RESTORED,
        inside=after_an_end(handle(40, cluster="restored")),
        outside=[after_an_end(handle(9, cluster="lost"))],
    ),
    Border(
        ends._terminations,
        'call["value"]["force"] and end["value"]["detail"] == "OPERATOR"',
        quoting="It ends the session from another node",
        inside=after_a_veto(end(force=True), terminated(20, reason="END", detail="OPERATOR")),
        outside=[
            after_a_veto(end(), terminated(20, reason="END", detail="OPERATOR")),
            after_a_veto(end(force=True), terminated(20, reason="END")),
        ],
    ),
    Border(
        ends._has_rotted,
        'rot["value"]["detail"] == place and call["index"] < rot["index"] < returned["index"]',
        quoting=CORRUPTED,
        inside=without_an_end(rot(29)),
        outside=[
            without_an_end(rot(9)),
            without_an_end(rot(31)),
            without_an_end(rot(29, "s at n2")),
            without_an_end(rot(29, "other at n1")),
        ],
    ),
]


# --- listings ---------------------------------------------------------------------------------------------------------
def listing(*, cluster_ms=1_000, is_corrupted=False):
    """Return an empty listing that begins after the first three events, and ends at 30 ms."""
    return event(30, "host_listed", prefix="", sessions={}, began=3, cluster_ms=cluster_ms, is_corrupted=is_corrupted)


while_served = judged_by(listings, birth(expires_at_ms=1_000), handle())
while_behind = judged_by(listings, birth(expires_at_ms=1_000), handle(behind_ms=300))
EXPIRY = terminated(5_000, 3, op="sweep", reason="TTL_EXPIRED")
RENEWAL = transition(15, 2, "Renewed", "renew", expires_at_ms=4_000)

LISTINGS = [
    Border(
        listings._has_ended,
        'one["index"] < listing["index"]',
        quoting="`terminate` does not wait",
        inside=while_served(terminated(29), listing()),
        outside=[while_served(terminated(31), listing())],
    ),
    Border(
        listings._has_ended,
        'story.life_at(one["value"]["state_version"]) == story.life_of(handle)',
        quoting="`terminate` does not wait",
        inside=while_served(terminated(29), listing()),
        outside=[while_served(terminated(2, version=0), listing())],
    ),
    Border(
        listings._is_expiring,
        "has_ended and is_due and is_swept_next",
        quoting="when its TTL expires",
        inside=while_served(ended_at_node(130), listing(), EXPIRY),
        outside=[
            while_served(ended_at_node(130), listing(cluster_ms=999), EXPIRY),
            while_served(ended_at_node(131), listing(), EXPIRY),
            while_served(RENEWAL, ended_at_node(20), listing(), EXPIRY),
            while_served(ended_at_node(20), listing(), terminated(40)),
        ],
    ),
    Border(
        listings._is_expiring,
        "has_ended and is_due and is_swept_next",
        quoting="when its TTL expires",
        inside=while_served(listing(), ended(130, "TTL_EXPIRED"), ended_at_node(500), EXPIRY),
        outside=[while_served(listing(), ended(131, "TTL_EXPIRED"), ended_at_node(500), EXPIRY)],
    ),
    Border(
        listings._is_expiring,
        "has_ended and is_due and is_swept_next",
        quoting="when its TTL expires",
        inside=while_behind(listing(), ended(430, "TTL_EXPIRED"), EXPIRY),
        outside=[while_behind(listing(), ended(431, "TTL_EXPIRED"), EXPIRY)],
    ),
    Border(
        listings._has_rotted,
        'is_hit and bool(listing["value"]["is_corrupted"])',
        quoting=CORRUPTED,
        inside=while_served(rot(5), listing(is_corrupted=True)),
        outside=[
            while_served(rot(5), listing()),
            while_served(rot(31), listing(is_corrupted=True)),
            while_served(rot(5, "s at n2"), listing(is_corrupted=True)),
            while_served(rot(5, "other at n1"), listing(is_corrupted=True)),
        ],
    ),
]

# --- attach_rules -----------------------------------------------------------------------------------------------------
FIRST_READ = {"lives": True, "created_at_ms": 1, "epoch": 1, "nonce": 0, "owner": "n2", "binding": "a"}


def attach(outcome, reason, session, steps=(), **more):
    asked = {"nonce": 1, "create": True, "expected_epoch": None, "binding": "b", "timeout_ms": 5_000}
    result = {"outcome": outcome, "reason": reason, "session": session, "last": FIRST_READ | {"nonce": 1}}
    result |= {"took_ms": 5, "unreleased": False, "blind": False, "is_corrupted": False} | more
    return event(10, "attach", asked=asked, version=1, looked=True, first=FIRST_READ, steps=steps, end=result)


def loser_in_doubt(**more):
    return attach("info", "OWNERSHIP_CONFLICT", None, **more)


def step(outcome):
    return {"op": "take", "outcome": outcome, "reason": None, "takes_over": False, "seen": FIRST_READ, "waiting": []}


def another_life(*, is_corrupted):
    return attach("ok", None, FIRST_READ | {"created_at_ms": 2, "binding": "b"}, is_corrupted=is_corrupted)


attached = judged_by(attach_rules)

ATTACH_RULES = [
    Border(
        attach_rules._answer,
        'may_have_acted or end["blind"]',
        inside=attached(loser_in_doubt(steps=[step("info")])),
        outside=[attached(loser_in_doubt(steps=[step("fail")])), attached(loser_in_doubt())],
    ),
    Border(
        attach_rules._ends,
        "call.has_rotted",
        quoting=CORRUPTED,
        inside=attached(another_life(is_corrupted=True), rot(11)),
        outside=[
            attached(another_life(is_corrupted=False), rot(1)),
            attached(another_life(is_corrupted=True), rot(11, "other at n1")),
        ],
    ),
]

BORDERS = [*HOST_RULES, *RACES, *ENDS, *LISTINGS, *ATTACH_RULES]
