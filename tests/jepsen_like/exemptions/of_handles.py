"""The borders of the checkers of handles, and of their values and lifetimes."""

from functools import partial

from jepsen_like.checkers import handle_values, handle_writes, handles, lifetimes, rebinds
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
    stored,
    terminated,
    transition,
)
from tests.jepsen_like.reference import MS

# --- handles ----------------------------------------------------------------------------------------------------------
of_a_worker = judged_by(handles, handle(worker="a"))
replaced = judged_by(handles, handle(worker="a"), ended(10, "REPLACED"))
ELSEWHERE = handle(20, "second", 3, worker="b")
AT_THE_SAME_WORKER = handle(20, "second", 3, worker="a")
without_a_veto = judged_by(handles, handle(worker="a", release_veto=False), ended(10, "REPLACED"))
INTERRUPTED = of_handle(11, "handle_release", outcome="fail", until=12 * MS, value=None, is_interrupted=True)

HANDLES = [
    Border(
        handles._may_be_lost,
        "handle.has_lapsed_by(event)",
        quoting="has missed its deadline",
        inside=of_a_worker(ended(10, "WORKER_LOST"), of_handle(10, "handle_lapsed")),
        outside=[of_a_worker(ended(10, "WORKER_LOST"), of_handle(11, "handle_lapsed"))],
    ),
    Border(
        handles.has_let_go_by,
        "handle.has_lost_lease_by(event)",
        quoting="If this node loses its lease",
        inside=replaced(of_handle(20, "handle_unleased"), ELSEWHERE),
        outside=[replaced(of_handle(21, "handle_unleased"), ELSEWHERE)],
    ),
    Border(
        handles.has_let_go_by,
        "handle.has_lapsed_by(event)",
        quoting="the end of its last deadline",
        inside=replaced(of_handle(20, "handle_lapsed"), ELSEWHERE),
        outside=[replaced(of_handle(21, "handle_lapsed"), ELSEWHERE)],
    ),
    Border(
        handles._may_follow,
        '_was_released_by(before, handle.opened["time"]) and before.server == handle.server',
        quoting="The same worker gets a new handle",
        inside=replaced(release(11, "fail"), AT_THE_SAME_WORKER),
        outside=[replaced(release(11, "fail"), ELSEWHERE)],
    ),
    Border(
        handles._may_follow,
        '_is_involuntary(end, before) and end["index"] < handle.opened["index"]',
        quoting="The session expires",
        inside=replaced(terminated(19, op="sweep"), ELSEWHERE),
        outside=[
            replaced(terminated(21, op="sweep"), ELSEWHERE),
            replaced(terminated(19, op="sweep", key="other"), ELSEWHERE),
            replaced(terminated(0, version=0, op="sweep"), ELSEWHERE),
        ],
    ),
    Border(
        handles._may_follow,
        "_is_involuntary(end, before)",
        quoting="unless the owner has ended the session itself",
        inside=replaced(terminated(19, node="n2"), ELSEWHERE),
        outside=[replaced(terminated(19), ELSEWHERE)],
    ),
    Border(
        handles._has_vetoed,
        'bool(handle.opened["value"]["release_veto"])',
        quoting="counts as a release",
        inside=without_a_veto(release(11, "fail"), ELSEWHERE),
        outside=[replaced(release(11, "fail"), ELSEWHERE)],
    ),
    Border(
        handles._was_interrupted,
        'release["value"].get("is_interrupted")',
        quoting="the callback runs once more",
        inside=without_a_veto(INTERRUPTED, release(12)),
        outside=[
            without_a_veto(release(11, "fail"), release(12)),
            without_a_veto(INTERRUPTED, release(12, "fail"), release(13)),
        ],
    ),
    Border(
        handles._has_succeeded_in_time,
        'release["value"]["until"] < release["time"] + RELEASE_MAX_NS',
        quoting="The next attempt calls the callback again",
        inside=replaced(release(11, takes_ms=3_000), release(4_000)),
        outside=[replaced(release(11, takes_ms=2_999), release(4_000))],
    ),
]

# --- handle_writes ----------------------------------------------------------------------------------------------------
written = judged_by(handle_writes, birth(), handle())
DUE = of_handle(90, "host_due")
MOVED = of_handle(31, "handle_ended", reason="MOVED")
moved = judged_by(handle_writes, birth(), handle(), release(30), MOVED)
left = judged_by(handle_writes, birth(), handle(), MOVED, frozen(90))
overtaken = partial(left, release(30))
LAPSE = of_handle(25, "handle_lapsed")
ARRIVAL = handle(40, "second")
SET = [event(15, "host_set", value="a"), stored(20, "a")]
TAKEN = transition(50, 2, "OwnerChanged", "take", node="n2", incarnation="2", reason="TRANSFER", value="key")
LATE_BINDING = transition(40, 2, "Reattached", "reconnect", value="key")
CHANGES_FIRST = "binding or value changes first"


def answer(ms):
    return event(ms, "host_answer", key=None, value="last")


def proposal(ms):
    return event(ms, "host_hands_on", state_version=1)


def logout(outcome, reason, *, has_expired):
    return of_handle(10, "host_logout", outcome=outcome, reason=reason, until=15 * MS, has_expired=has_expired)


def offered(rebind_in_flight_ms):
    rebind = of_handle(5, "host_rebind", binding="t1.1", was_live=True, outcome="info", until=None)
    offer = event(3_000, "offered", state_version=1, rebind_in_flight_ms=rebind_in_flight_ms, op_timeout_ms=2_000)
    return judged_by(rebinds, birth(), handle())(rebind, offer)


WRITES = [
    Border(
        rebinds._early_offers,
        'age_ms < offer["value"]["op_timeout_ms"]',
        quoting="The owner first waits for a save or a rebind",
        inside=offered(2_000),
        outside=[offered(1_999)],
    ),
    Border(
        handle_writes._has_rotted,
        'rot["value"]["detail"] == place and opened["index"] < rot["index"] < until["index"]',
        quoting="Memory is not corrupted",
        inside=overtaken(rot(89)),
        outside=[
            overtaken(rot(0)),
            overtaken(rot(91)),
            overtaken(rot(89, "s at n2")),
            overtaken(rot(89, "other at n1")),
        ],
    ),
    Border(
        handle_writes._was_settled,
        'change["value"]["op"] == "set_value" and value in traces.set_directly and _is_after_end(handle, change)',
        quoting=CHANGES_FIRST,
        inside=moved(ended_at_node(19), SET, frozen(50, 3)),
        outside=[
            moved(SET, ended_at_node(21, 2), frozen(50, 3)),
            moved(ended_at_node(19), stored(20, "a"), frozen(50, 3)),
        ],
    ),
    Border(
        handle_writes._may_leave_unsaved,
        "not _is_by_its_process(handle, leaving) and not _is_released_by_its_process(story, handle, leaving)",
        quoting="The process crashes",
        inside=moved(event(40, "offered", state_version=1, incarnation="next"), TAKEN),
        outside=[moved(event(40, "offered", state_version=1), TAKEN), moved(frozen(50))],
    ),
    Border(
        handle_writes._may_leave_unsaved,
        "_is_abandoned_reconnect(story, handle, leaving, traces)",
        quoting=CHANGES_FIRST,
        inside=moved(proposal(0), LATE_BINDING),
        outside=[
            moved(proposal(2), LATE_BINDING),
            moved(proposal(0), LATE_BINDING, handle(45, "second", 2)),
            moved(proposal(0), LATE_BINDING, transition(50, 3, "Renewed", "renew")),
            moved(proposal(0), LATE_BINDING, DUE),
        ],
    ),
    Border(
        handle_writes._may_leave_unsaved,
        "handle.has_lapsed_by(leaving) and any(index < answered for index in proposals)",
        quoting=CHANGES_FIRST,
        inside=moved(LAPSE, proposal(40), answer(41), frozen(50)),
        outside=[moved(LAPSE, answer(39), proposal(40), frozen(50)), moved(proposal(40), answer(41), frozen(50))],
    ),
    Border(
        handle_writes._is_superseded,
        'handle.has_lapsed_by(one) and one["index"] < answered',
        quoting="A worker misses its deadline",
        inside=overtaken(LAPSE, ARRIVAL, answer(41)),
        outside=[overtaken(LAPSE, answer(39), ARRIVAL), overtaken(ARRIVAL, answer(41))],
    ),
    Border(
        handle_writes._is_superseded,
        'here and handle.releases[-1]["value"]["is_late"]',
        quoting="takes longer than three seconds",
        inside=left(release(30, is_late=True), ARRIVAL),
        outside=[overtaken(ARRIVAL), left(release(30, is_late=True), handle(40, "second", node="n2"))],
    ),
    Border(
        handle_writes._logouts,
        'fields["outcome"] == "ok" or not may_have_expired',
        quoting="when its TTL expires",
        inside=written(logout("fail", "SESSION_TERMINATED", has_expired=True)),
        outside=[
            written(logout("fail", "SESSION_TERMINATED", has_expired=False)),
            written(logout("fail", "SESSION_TERMINATED", has_expired=True), LATE_BINDING),
            written(logout("ok", None, has_expired=True)),
        ],
    ),
]

# --- handle_values and lifetimes --------------------------------------------------------------------------------------
read_after_a_restore = judged_by(
    handle_values,
    call(0, "login", "ok"),
    birth(1),
    handle(2, binding="t0", value="key"),
    event(30, "host_made", cluster="restored", state_version=9),
    event(40, "host_get", cluster="restored", state_version=9, value="saved", since=40 * MS),
)
renewed_deadline = judged_by(
    lifetimes,
    call(0, "login", "ok", ttl_ms=500, keep_alive=None, host_ttl_ms=None),
    birth(1, detail="t0"),
    transition(20, 3, "Renewed", "renew"),
)
while_absent = judged_by(lifetimes, birth(owner="n1"), event(10, "owner_absent", key=None, index=1))


def refused_claim(node):
    return call(20, "login", "fail", node=node, replace=False, reason="SESSION_EXISTS")


VALUES_AND_LIFETIMES = [
    Border(
        lifetimes._refused_claims,
        'claim["node"] == transitions[-1]["value"]["owner"]',
        quoting="only if the id has none",
        inside=while_absent(refused_claim("n1")),
        outside=[while_absent(refused_claim("n2"))],
    ),
    Border(
        handle_values._restorable,
        'one.outcome != "fail"',
        quoting="what the old cluster last acknowledged",
        inside=read_after_a_restore(of_handle(20, "host_save", value="saved", outcome="info", until=21 * MS)),
        outside=[read_after_a_restore(of_handle(20, "host_save", value="saved", outcome="fail", until=21 * MS))],
    ),
    Border(
        lifetimes._deadlines,
        "_last_handle_is_kept_alive(story, transition)",
        quoting="renews all its handles",
        inside=renewed_deadline(handle(2, keep_alive=True)),
        outside=[
            renewed_deadline(handle(2, keep_alive=None)),
            renewed_deadline(
                handle(2, keep_alive=True),
                transition(10, 2, "Reattached", "reattach"),
                handle(11, "second", 2, keep_alive=None),
            ),
        ],
    ),
]

BORDERS = [*HANDLES, *WRITES, *VALUES_AND_LIFETIMES]
