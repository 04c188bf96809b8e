"""The borders of the checks of stops, drains and open releases."""

from functools import partial

from jepsen_like.sim.cluster.offers import Offers
from jepsen_like.sim.hosts import stop_watch
from jepsen_like.sim.hosts.notice_watch import NoticeWatch
from jepsen_like.sim.hosts.program import Watched
from jepsen_like.sim.hosts.stop_watch import Departure, StopWatch
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.node.serving.departures import Cause, Phase
from raftstore.protocol import ops
from tests.jepsen_like.exemptions.border import Border, case
from tests.jepsen_like.exemptions.events import event, handle, of_handle, rot, stored, transition
from tests.jepsen_like.exemptions.fakes import (
    DEADLINE_MS,
    NOW,
    NOW_MS,
    Fake,
    FakeServer,
    FakeWorld,
    finish,
    health_of,
    process_in,
    returning,
)

CRASHES = "The process crashes"
TOO_SLOW = "takes longer than three seconds"


def serve(server, connection=None):
    """Give the server a live handle of "s"."""
    served = Fake(session_id="s", reason=None)
    server._all[served] = watched = Watched(served, "first", connection or server.process, is_live=True)
    return watched


# --- stops and drains -------------------------------------------------------------------------------------------------
@case
def stopped(
    *history,
    takes_ms=1,
    waited_ms=0,
    is_late=False,
    reports_success=False,
    connection=None,
    troubled_until=0,
    lock_ms=0,
    is_corrupted=False,
    **health,
):
    """The node stops now. Its only handle returns a last value, which is not saved unless the history says so."""
    host = Fake(release_lock_ms=lock_ms, release_queries=1)
    world = FakeWorld(handle(), of_handle(NOW_MS, "handle_turned"), *history, drift_ppm=0, host=host)
    process = process_in(world, **health)
    process.machine.disk.is_wrong = is_corrupted
    process.runtime.shutdown = Fake(waited_ns=waited_ms * MS)
    server = FakeServer(process)
    server.troubled_until = troubled_until
    watched = serve(server, connection)
    watch = StopWatch(world, health_of(process), returning([server]))
    if reports_success:
        watch._successes.add(process.life)

    async def give_up_all():
        world.advance_to(NOW + takes_ms * MS)
        watched.releases.append({"outcome": "ok", "until": world.scheduler.now, "value": "last", "is_late": is_late})

    finish(watch._stop_node(process, give_up_all))
    return world.violations


def summarized(*history, **options):
    """Without a majority, only the summary of a stop is judged."""
    return stopped(*history, reports_success=True, has_majority=False, **options)


@case
def drained(*, live, failed):
    process = process_in(FakeWorld(host=Fake(release_lock_ms=0)))
    server = FakeServer(process)
    for _ in range(live):
        serve(server)

    async def run():
        return {"failed": failed}

    finish(StopWatch(process.world, health_of(process), returning([server]))._drain(process, run))
    return process.world.violations


@case
def drained_during(cause=Cause.HAND_OVER, phase=Phase.OFFERED, *, session_id="s", failed=1, is_saved_later=True):
    """A drain returns during this departure. The last value of "s" is not saved yet."""
    world = FakeWorld(handle(), host=Fake(release_lock_ms=0, release_queries=1))
    postponed = []
    world.later = lambda _delay, work, *arguments: postponed.append(partial(work, *arguments))
    process = process_in(world)
    process.runtime.departures = [Fake(session_id=session_id, cause=cause, phase=phase)]
    server = FakeServer(process)
    watched = serve(server)

    async def run():
        watched.is_live = False
        watched.releases.append({"outcome": "ok", "value": "last"})
        return {"failed": failed}

    finish(StopWatch(world, health_of(process), returning([server]))._drain(process, run))
    if is_saved_later:
        world.history = FakeWorld(handle(), SAVED).history
    for work in postponed:
        work()
    return world.violations


NOTICED_SINCE = NOW - DEADLINE_MS * MS
SAVED = stored(NOW_MS + 1, "last")

STOPS = [
    Border(
        Departure.returned_values,
        'not release["is_late"]',
        quoting=TOO_SLOW,
        inside=summarized(is_late=True),
        outside=[summarized()],
    ),
    Border(
        StopWatch._stop_node,
        "watched.connection is process or self._has_reached_node(value)",
        quoting=CRASHES,
        inside=summarized(event(NOW_MS, "host_answer", key=None, value="other"), connection="a socket"),
        outside=[summarized(event(NOW_MS, "host_answer", key=None, value="last"), connection="a socket"), summarized()],
    ),
    Border(
        StopWatch._is_undisturbed,
        "self._nodes.has_had_majority_since(departure.process, since)",
        quoting="While a majority lives",
        inside=stopped(has_majority=False),
        outside=[stopped(is_stopping=True), stopped(paused_until=NOTICED_SINCE - 1)],
    ),
    Border(
        StopWatch._is_undisturbed,
        "server.is_untroubled_since(since)",
        quoting=CRASHES,
        inside=stopped(troubled_until=NOTICED_SINCE),
        outside=[stopped(troubled_until=NOTICED_SINCE - 1)],
    ),
    Border(
        StopWatch._has_reached_limit,
        "took_ms * (1 + self._world.plan.drift_ppm / 1e6) >= STOP_LIMIT_MS",
        quoting="The limit of a stop is 25 s",
        inside=stopped(takes_ms=25_000),
        outside=[stopped(takes_ms=24_999), stopped(takes_ms=4_999, waited_ms=20_000)],
    ),
    Border(
        StopWatch._check_wait,
        "own_ms <= PROBE_MS / host.release_queries",
        extremes=("own_ms < 10**9", "own_ms < 0"),
        quoting="longer than half a second",
        inside=stopped(SAVED, takes_ms=4_000, lock_ms=501),
        outside=[stopped(SAVED, takes_ms=3_501, lock_ms=500)],
    ),
    Border(
        StopWatch._is_lost,
        'transition["event"] not in ("Renewed", "Rebound", "Detached") and not _is_save(transition, saved)',
        quoting="binding or value changes first",
        inside=stopped(stored(5, "a")),
        outside=[
            stopped(of_handle(4, "host_save", value="a"), stored(5, "a")),
            stopped(transition(5, 2, "Renewed", "renew")),
            stopped(transition(5, 2, "Detached", "detach")),
        ],
    ),
    Border(
        StopWatch._has_rotted,
        "is_hit and process.machine.disk.is_wrong",
        quoting="Memory is not corrupted",
        inside=stopped(rot(5), is_corrupted=True),
        outside=[
            stopped(rot(5)),
            stopped(rot(5, "s at n2"), is_corrupted=True),
            stopped(rot(5, "other at n1"), is_corrupted=True),
        ],
    ),
    Border(
        stop_watch._due_after_drain,
        'len(live) <= progress["failed"]',
        quoting="how many moved and failed",
        inside=drained(live=2, failed=2),
        outside=[drained(live=2, failed=1), drained(live=1, failed=0)],
    ),
    Border(
        StopWatch._check_values_of_drain,
        "one.handle.session_id in begun",
        quoting=("counts the remaining sessions as failed", "Until the session is taken or kept"),
        inside=drained_during(),
        outside=[
            drained_during(failed=0),
            drained_during(phase=Phase.QUEUED),
            drained_during(Cause.DRAIN, Phase.PROPOSED),
            drained_during(session_id="other"),
        ],
    ),
    Border(
        StopWatch._check_values,
        "self._is_lost(departure, watched, value)",
        inside=drained_during(),
        outside=[drained_during(is_saved_later=False)],
    ),
]


# --- open releases ----------------------------------------------------------------------------------------------------
@case
def left_during_an_offer(*, faults=()):
    world = FakeWorld(faults=faults)
    process = process_in(world)
    process.core.submit = returning(None)
    process.runtime.hand_overs = Fake(_offer=None, _join=None)
    process.runtime.departures = Fake(forbidding=returning(None))
    offers = Offers(process)
    offers._submit = returning(None)
    offers._versions["s"] = 1
    offers._check_proposal(Fake(request=Fake(op=ops.leave, binds=False, session_id=None)))
    return world.violations


OPEN_RELEASES = [
    Border(
        Offers._is_undisturbed.fget,
        "not self._world.plan.faults and not self._world.is_ending",
        inside=left_during_an_offer(faults=("partition",)),
        outside=[left_during_an_offer()],
    ),
]


# --- notices ----------------------------------------------------------------------------------------------------------
@case
def moved_without_a_notice(stopped_s_ago=None):
    """A drain moves "s" now."""
    world = FakeWorld()
    process = process_in(world)
    process.runtime.application = Fake(handles=Fake(give_notice=returning(None)))
    process.runtime.releaser = Fake(check_still_wanted=returning(None))
    process.runtime.drain = Fake(note_stop=returning(None), run=returning(None))
    watch = NoticeWatch(world, process)
    if stopped_s_ago is not None:
        process.loop.time = returning(100 - stopped_s_ago)
        process.runtime.drain.note_stop()
    process.loop.time = returning(100)
    watch.judge_move("s", "n2")
    return world.violations


NOTICES = [
    Border(
        NoticeWatch.judge_move,
        "now_s < self._stop_began_s + STOP_LIMIT_S - ROUNDING_S",
        quoting="moves without one",
        inside=moved_without_a_notice(stopped_s_ago=20),
        outside=[moved_without_a_notice(stopped_s_ago=19.9), moved_without_a_notice()],
    ),
]

BORDERS = [*STOPS, *OPEN_RELEASES, *NOTICES]
