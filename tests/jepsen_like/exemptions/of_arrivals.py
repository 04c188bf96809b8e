"""The borders of the check of arrivals. Unless a case says otherwise, "s" has no handle, and nobody attends to it."""

from jepsen_like.sim.hosts import arrival_watch
from jepsen_like.sim.hosts.arrival_watch import OFFER_MAX_NS, ArrivalWatch, ClosedBindings, NodeArrivals
from jepsen_like.sim.hosts.clients import HostLoad
from jepsen_like.sim.hosts.health import POLL_NS, HostWatch
from jepsen_like.sim.machine.virtual_time import MS
from raftstore import SessionState
from raftstore.ownership import to_session
from raftstore.system.backlog import BACKLOG_WORKERS_MAX
from tests.jepsen_like.exemptions.border import Border, case
from tests.jepsen_like.exemptions.events import birth, call, event, handle, of_handle, transition
from tests.jepsen_like.exemptions.fakes import (
    NOW,
    NOW_MS,
    Fake,
    FakeServer,
    FakeWorld,
    health_of,
    process_in,
    record_of,
    returning,
)

RECOVERING, FROZEN = SessionState.RECOVERING, SessionState.FROZEN
S, OTHER = {"s"}, {"other"}
BINDING = "t1\nudp\n198.51.100.1:4500"


def equip(process, **sessions):
    """Give the process the tables that the watch reads. Each keyword names one, and has the sessions in it."""

    def table(name):
        return sessions.pop(name, ())

    runtime = process.runtime
    runtime.owned.is_giving_up = table("given_up").__contains__
    runtime.session_locks = Fake(is_in_use=table("locked").__contains__)
    runtime.registry = Fake(
        arrivals=Fake(_offered=Fake(_work=None, _waiting=table("queued"), _workers=table("arriving"))),
        reconciler=Fake(_notes=table("to_retry")),
        index=Fake(live={}, closed=table("dropped"), is_taken=table("closing").__contains__),
        pending_writes=Fake(in_flight=table("writing").__contains__),
        releases=Fake(must_release=table("unreleased").__contains__),
        calls_by_session=table("called"),
        writes=Fake(close=returning(None)),
        open=returning(None),
    )
    assert not sessions


def close(process, reason=None, **changes):
    """Let the program close a handle that has ended with this reason, or is live."""
    process.runtime.registry.writes.close(Fake(reason=reason, session=to_session(record_of(**changes))))


def watch_of(process, servers=()):
    watch = ArrivalWatch(process.world, health_of(process), returning(servers), ["s"])
    watch._started(process)
    return watch


@case
def unoffered(
    *history,
    record=None,
    health=None,
    tried_until=None,
    refusal=None,
    closed_epoch=None,
    lost_index=0,
    vetoed=(),
    has_on_arrival=True,
    **sessions,
):
    """The session waits from now on for as long as it may."""
    world = FakeWorld(*history)
    process = process_in(world, record_of(**record or {}), **health or {})
    process.core.why_refused = returning(refusal)
    process.runtime.machine.nodes["n1"].lost_index = lost_index
    equip(process, **sessions)
    server = FakeServer(process, has_on_arrival=has_on_arrival)
    server.failed_releases.update(vetoed)
    watch = watch_of(process, [server])
    if tried_until is not None:
        watch._arrivals[process]._tried_until["s"] = tried_until
    if closed_epoch is not None:
        close(process, epoch=closed_epoch, binding=BINDING)
    for world.scheduler.now in (NOW, NOW + OFFER_MAX_NS):
        watch._poll()
    return world.violations


@case
def unsettled(served_after_ms, *history, owner_inc=1, fenced_ms=0):
    """The faults end now, and the session gets its handle after this time."""
    world = FakeWorld(*history)
    process = process_in(world, record_of(owner_inc=owner_inc))
    process.runtime.machine.nodes["n1"].fence_until_ms = NOW_MS + fenced_ms
    equip(process)

    def run_until(time):
        world.advance_to(time)
        if time >= NOW + served_after_ms * MS:
            process.runtime.registry.index.live["s"] = Fake(handle=Fake(is_live=True))

    world.scheduler.run_until = run_until
    watch_of(process).require_all_settled([process])
    return world.violations


@case
def opened_after_a_close(reason):
    process = process_in(FakeWorld())
    equip(process)
    ClosedBindings(process)
    close(process, reason)
    process.runtime.registry.open(record_of())
    return process.world.violations


@case
def left_to_on_arrival(*, vetoed):
    """A client that does not retry after the faults stays unserved, unless its server reaches it."""
    process = process_in(FakeWorld())
    server = FakeServer(process, has_on_arrival=True)
    server.failed_releases.update(vetoed)
    return HostLoad._will_be_reached(Fake(servers_at=returning([server])), Fake(key="s"), [process])


def taken_over(after_ms, key="s"):
    return transition(NOW_MS + after_ms, 2, "OwnerChanged", "failover", key=key)


def refused_reconnect(ago_ms, reason="VERSION_MISMATCH", node="n1"):
    return event(1, "host_reconnect", node=node, reason=reason, until=NOW - ago_ms * MS)


FULL = range(BACKLOG_WORKERS_MAX)
ALONE = {"has_majority": False}
LATE = {"state": RECOVERING, "reason": "LATE_COMMIT"}
FETCHED = {"state": RECOVERING, "reason": "FAILOVER"}
CLOSED = {"state": RECOVERING, "reason": "DETACHED"}
THAWED = {"state": RECOVERING, "reason": "FREEZE_TIMEOUT", "binding": BINDING}  # A move has failed since.
RESUMED_BY_THE_NODE = [birth(detail="t0"), transition(5, 2, "Resumed", "resume", detail="t0")]
LOGOUT = [handle(), of_handle(2, "host_logout")]
RIDES_OUT = "A call rides out an election"
RETRIES = "the node retries in the background"

HEALTH = [
    Border(
        HostWatch.is_good_since,
        "self._health[process].is_good_since(since)",
        quoting="cut off, paused or blocked",
        inside=unoffered(health={"paused_until": NOW - POLL_NS}),
        outside=[unoffered(health={"paused_until": NOW - POLL_NS - 1})],
    ),
    Border(
        HostWatch.is_good_since,
        "self._health[process].is_good_since(since)",
        quoting="shutting down",
        inside=unoffered(health={"is_stopping": True}),
        outside=[unoffered()],
    ),
    Border(
        HostWatch.is_good_since,
        "self._health[process].is_good_since(since)",
        quoting="only while its lease is valid",
        inside=unoffered(health={"own_until_ns": NOW + OFFER_MAX_NS + 99 * MS}),
        outside=[unoffered(health={"own_until_ns": NOW + OFFER_MAX_NS + 100 * MS})],
    ),
    Border(
        ArrivalWatch._could_offer,
        "server.takes_arrivals_since(since)",
        quoting=("such sessions then wait", "If there are none"),
        inside=unoffered(has_on_arrival=False),
        outside=[unoffered()],
    ),
]

UNDER_WAY = [
    Border(
        arrival_watch.is_behind_full_backlog,
        "session_id in offered._waiting and len(offered._workers) >= backlog.BACKLOG_WORKERS_MAX",
        quoting="The others are queued",
        inside=unoffered(queued=S, arriving=FULL),
        outside=[unoffered(queued=S, arriving=FULL[1:]), unoffered(queued=OTHER, arriving=FULL)],
    ),
    Border(
        NodeArrivals.is_under_way,
        "self._tried_until.get(session_id, -math.inf) >= since",
        quoting=RIDES_OUT,
        inside=unoffered(tried_until=NOW - POLL_NS),
        outside=[unoffered(tried_until=NOW - POLL_NS - 1)],
    ),
    Border(
        NodeArrivals.is_under_way,
        "is_to_be_retried and self._process.core.why_refused() is not None",
        quoting="The node refused before proposing",
        inside=unoffered(tried_until=0, to_retry=S, refusal="OVERLOADED"),
        outside=[
            unoffered(tried_until=0, to_retry=S),
            unoffered(tried_until=0, to_retry=OTHER, refusal="OVERLOADED"),
            unoffered(to_retry=S, refusal="OVERLOADED"),
        ],
    ),
]

LEFT_TO_ITS_CLIENT = [
    Border(
        ArrivalWatch._is_left_to_its_client,
        'record.reason == "DETACHED"',
        quoting="The client can reconnect",
        inside=unoffered(record=CLOSED),
        outside=[unoffered(record={"state": RECOVERING, "reason": "WORKER_LOST"})],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        "registry.index.is_taken(record.session_id) and cannot_record",
        quoting=RETRIES,
        inside=unoffered(closing=S, writing=S),
        outside=[unoffered(closing=S, writing=OTHER), unoffered(closing=OTHER, writing=S)],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        "is_given_up and _was_bound_by_a_call(events)",
        quoting="The caller had given up",
        inside=unoffered(birth(), record=LATE),
        outside=[unoffered(RESUMED_BY_THE_NODE, record=LATE), unoffered(birth(), dropped=OTHER)],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        "is_given_up and record in self._closed[process]",
        quoting=RETRIES,
        inside=unoffered(record=THAWED, dropped=S, closed_epoch=1),
        outside=[
            unoffered(record=THAWED, dropped=S, closed_epoch=0),
            unoffered(record=THAWED, closed_epoch=1),
            unoffered(record=THAWED | {"binding": BINDING.replace("t1", "t2")}, dropped=S, closed_epoch=1),
        ],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        'record.reason == "RESTORED"',
        quoting="No binding and no move survives",
        inside=unoffered(record={"state": RECOVERING, "reason": "RESTORED"}),
        outside=[unoffered(record={"state": RECOVERING, "reason": "AUTOMATIC_FAILOVER"})],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        "record.session_id in registry.calls_by_session and is_undecided",
        quoting=RIDES_OUT,
        inside=unoffered(called=S, locked=S),
        outside=[
            unoffered(called=S, locked=OTHER, writing=OTHER),
            unoffered(called=OTHER, locked=S, writing=S),
            unoffered(called=S, locked=S, record=FETCHED),
        ],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        "_has_met_another_value(events, record.owner, self._world.scheduler.now - RETRY_GRACE_NS)",
        quoting="waits for two seconds",
        inside=unoffered(refused_reconnect(1_999)),
        outside=[
            unoffered(refused_reconnect(2_000)),
            unoffered(refused_reconnect(1_999, node="n2")),
            unoffered(refused_reconnect(1_999, "OVERLOADED")),
            unoffered(event(NOW_MS - 2_000, "host_value_differs")),
        ],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        "_is_logging_out(events, record.owner)",
        quoting="the session is only detached",
        inside=unoffered(*LOGOUT),
        outside=[
            unoffered(*LOGOUT, handle(3, "second")),
            unoffered(handle(node="n2"), of_handle(2, "host_logout", node="n2")),
        ],
    ),
    Border(
        ArrivalWatch._is_left_to_its_client,
        "_is_halfway(record) and _has_open_call(events, record.owner)",
        quoting="It retries with a new proof",
        inside=unoffered(call(10, "reconnect", "info"), record=FETCHED),
        outside=[
            unoffered(call(10, "reconnect", "info")),
            unoffered(call(10, "reconnect", "fail"), record=FETCHED),
            unoffered(call(10, "reconnect", "info", node="n2"), record=FETCHED),
            unoffered(call(10, "reconnect", "info"), birth(21), record=FETCHED),
            unoffered(call(10, "login", "info", replace=False), record=FETCHED),
        ],
    ),
    Border(
        ArrivalWatch._awaits_release,
        "record.state == SessionState.ATTACHED or record.session_id in process.runtime.registry.calls_by_session",
        quoting="The node waits for the callback",
        inside=unoffered(unreleased=S, called=S, record=FETCHED),
        outside=[unoffered(unreleased=S, called=OTHER, record=FETCHED)],
    ),
    Border(
        ArrivalWatch._awaits_release,
        "process.runtime.registry.releases.must_release(record.session_id)",
        inside=unoffered(unreleased=S),
        outside=[unoffered(unreleased=OTHER)],
    ),
    Border(
        ArrivalWatch._awaits_release,
        "record.session_id in server.failed_releases",
        quoting="keeps the session here",
        inside=unoffered(unreleased=S, vetoed=S, record=FETCHED),
        outside=[unoffered(unreleased=S, vetoed=OTHER, record=FETCHED)],
    ),
    Border(
        ArrivalWatch._awaits_release,
        "_was_vetoed_since_its_last_handle(self._world.history, record)",
        quoting="keeps the session here",
        inside=unoffered(event(10, "host_made"), event(20, "host_vetoed"), unreleased=S, record=FETCHED),
        outside=[
            unoffered(event(10, "host_made"), unreleased=S, record=FETCHED),
            unoffered(event(10, "host_vetoed"), event(20, "host_made"), unreleased=S, record=FETCHED),
            unoffered(event(20, "host_vetoed", node="n2"), unreleased=S, record=FETCHED),
            unoffered(event(20, "host_vetoed", key="other"), unreleased=S, record=FETCHED),
        ],
    ),
]

HAS_ENDED = "standing(runtime.machine, record, process.core.cluster_clock.now_ms()) is not None"
OWNERSHIP = [
    Border(
        arrival_watch._may_not_be_bound,
        HAS_ENDED,
        quoting="when its TTL expires",
        inside=unoffered(record={"expires_at_ms": NOW_MS}),
        outside=[unoffered(record={"expires_at_ms": NOW_MS + 1})],
    ),
    Border(
        arrival_watch._may_not_be_bound,
        HAS_ENDED,
        quoting="The client can reconnect",
        inside=unoffered(record=FETCHED | {"reattach_by_ms": NOW_MS}),
        outside=[unoffered(record=FETCHED | {"reattach_by_ms": NOW_MS + 1})],
    ),
    Border(
        arrival_watch._may_not_be_bound,
        HAS_ENDED,
        quoting="`OWNER_LOST`",
        inside=unoffered(record={"policy": "terminate"}, lost_index=2),
        outside=[unoffered(record={"policy": "deny"}, lost_index=2)],
    ),
    Border(
        arrival_watch._may_not_be_bound,
        "record.state != SessionState.RECOVERING and record.owner_inc != runtime.incarnation"
        " and not record.transferred",
        quoting="not even the new process",
        inside=unoffered(record={"owner_inc": 0}),
        outside=[
            unoffered(),
            unoffered(record=FETCHED | {"owner_inc": 0}),
            unoffered(record={"state": FROZEN, "transferred": True, "owner_inc": 0}),
        ],
    ),
    Border(
        arrival_watch._may_not_be_bound,
        "not process.core.raft.has_quorum",
        quoting="while the node has no majority",
        inside=unoffered(health=ALONE),
        outside=[unoffered()],
    ),
    Border(
        arrival_watch._may_not_be_bound,
        "record.state == SessionState.FROZEN and not record.transferred",
        quoting="The old owner stops acting",
        inside=unoffered(record={"state": FROZEN}),
        outside=[unoffered(record={"state": FROZEN, "transferred": True})],
    ),
    Border(
        arrival_watch._may_not_be_bound,
        "runtime.owned.is_giving_up(record.session_id)",
        quoting="that it is not giving up",
        inside=unoffered(given_up=S),
        outside=[unoffered(given_up=OTHER)],
    ),
]

AFTER_THE_FAULTS = [
    Border(
        ArrivalWatch._was_just_taken_over,
        'event["time"] > since and event.get("key") == session_id',
        quoting="about ten seconds after the takeover",
        inside=unsettled(11_500, taken_over(0)),
        outside=[unsettled(11_750, taken_over(0)), unsettled(11_500, taken_over(0, "other"))],
    ),
    Border(
        arrival_watch._fenced_ns,
        "machine.sessions[session_id].owner_inc == node.incarnation",
        quoting="not even the new process",
        inside=unsettled(13_000, owner_inc=0, fenced_ms=3_000),
        outside=[unsettled(10_250, fenced_ms=3_000)],
    ),
    Border(
        arrival_watch._fenced_ns,
        "node.fence_until_ms - machine.clock_ms",
        extremes=("60_000", "0"),
        quoting="until its lease has expired",
        inside=unsettled(13_000, owner_inc=0, fenced_ms=3_000),
        outside=[unsettled(13_250, owner_inc=0, fenced_ms=3_000)],
    ),
    Border(
        HostLoad._will_be_reached,
        "client.key in server.failed_releases",
        quoting="keeps the session here",
        inside=left_to_on_arrival(vetoed=S),
        outside=[left_to_on_arrival(vetoed=OTHER)],
    ),
    Border(
        ClosedBindings._noted_close,
        "handle.reason is None",
        quoting="if the handle has already ended",
        inside=opened_after_a_close("LEASE_LOST"),
        outside=[opened_after_a_close(None)],
    ),
]

BORDERS = [*HEALTH, *UNDER_WAY, *LEFT_TO_ITS_CLIENT, *OWNERSHIP, *AFTER_THE_FAULTS]
