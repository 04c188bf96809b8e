"""The borders of the checks of workers, with and without overload."""

from collections import Counter

from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.workers import program
from jepsen_like.sim.workers.overload import OverloadLoad
from jepsen_like.sim.workers.watch import WorkerWatch
from tests.jepsen_like.exemptions.border import Border, case
from tests.jepsen_like.exemptions.fakes import (
    DEADLINE_MS,
    FOREVER,
    NOW,
    Fake,
    FakeWorld,
    health_of,
    process_in,
    record_of,
    returning,
)

STOPPED_AT = NOW - 10_000 * MS


def worker_at(process, name="a", *, is_dead=False, has_on_arrival=False, **changes):
    usual = {"is_stopping": False, "is_overrun": False, "troubled_until": 0, "has_had": returning(False)}
    options = Fake(has_on_arrival=has_on_arrival)
    return Fake(name=name, process=process, life=Fake(is_dead=is_dead), options=options, **usual | changes)


def watch_of(process, *workers):
    return WorkerWatch(process.world, health_of(process), returning(workers))


@case
def unlisted(*, is_fencing=False, deadline_at=FOREVER, own_until_ns=FOREVER):
    """A session has left the owned set, and the node's copy of its handle lives."""
    process = process_in(FakeWorld(), own_until_ns=own_until_ns)
    entry = Fake(handle=Fake(reason=None, worker=Fake(requests=Fake(asked_by="a"))))
    process.runtime.registry = Fake(index=Fake(live={"s": entry}), is_fencing=is_fencing)
    process.runtime.owned.lacking = list
    watch_of(process, worker_at(process, deadline_at=deadline_at))._check_listed(process)
    return process.world.violations


@case
def lapsed(**changes):
    process = process_in(FakeWorld())
    watch_of(process).lapsed(worker_at(process, **changes))
    return process.world.violations


@case
def still_bound(reason=None, *, stopped_at=STOPPED_AT, is_running=False, **of_another):
    """A worker was stopped long ago. Its handle has ended with this reason, and the binding is unchanged."""
    process = process_in(FakeWorld())
    process.runtime.registry = Fake(arrivals=Fake(_offered=Fake(_waiting=())))
    worker = worker_at(process, stopped_at=stopped_at, is_running=is_running)
    entry = Fake(session_id="s", handle=Fake(reason=reason), bound=record_of(), queue=None)
    watch_of(process, worker, worker_at(process, "b", **of_another))._check_taken(worker, entry, STOPPED_AT)
    return process.world.violations


@case
def disconnected(unread, bounds):
    process = process_in(FakeWorld(bounds=bounds))
    link = Fake(_process=process, transport=Fake(most_unread=0, peer=Fake(most_unread=unread)))
    program._SimLink.broken(link, "it is broken")
    return process.world.violations


SMALL_BUFFER = {program.UNSENT_BYTES: 100}
TROUBLE_COUNTS_SINCE = NOW - 2 * DEADLINE_MS * MS
STOPS_OR_DIES = "A worker stops, dies or hangs"

WORKERS = [
    Border(
        WorkerWatch._check_listed,
        "registry.is_fencing and not self._has_deadline(process, handle.worker.requests.asked_by)",
        quoting="answers requests for a deadline with 0",
        inside=unlisted(is_fencing=True, deadline_at=NOW),
        outside=[unlisted(is_fencing=True, deadline_at=NOW + 1), unlisted(deadline_at=NOW)],
    ),
    Border(
        WorkerWatch._check_listed,
        "owned.own_until_ns > process.loop.clock()",
        quoting="The deadline ends before",
        inside=unlisted(own_until_ns=NOW),
        outside=[unlisted(own_until_ns=NOW + 1)],
    ),
    Border(
        WorkerWatch.lapsed,
        "worker.life.is_dead or worker.is_stopping",
        quoting=STOPS_OR_DIES,
        inside=lapsed(is_dead=True),
        outside=[lapsed()],
    ),
    Border(
        WorkerWatch.lapsed,
        "worker.troubled_until > since",
        quoting=("The worker is paused", "When the connection ends"),
        inside=lapsed(troubled_until=TROUBLE_COUNTS_SINCE + 1),
        outside=[lapsed(troubled_until=TROUBLE_COUNTS_SINCE)],
    ),
    Border(
        WorkerWatch.lapsed, "worker.is_overrun", quoting="32 MiB", inside=lapsed(is_overrun=True), outside=[lapsed()]
    ),
    Border(
        WorkerWatch._check_taken,
        "worker.stopped_at <= since and not worker.is_running",
        quoting="under the next deadline",
        inside=still_bound(stopped_at=STOPPED_AT + 1),
        outside=[still_bound()],
    ),
    Border(
        WorkerWatch._check_taken,
        "handle.reason not in (None, WORKER_LOST)",
        quoting="such sessions then wait",
        inside=still_bound("MOVED"),
        outside=[still_bound("WORKER_LOST"), still_bound()],
    ),
    Border(
        WorkerWatch._check_taken,
        "handle.reason is None or not any(may_have_got_it)",
        quoting="the workers that have `on_arrival`",
        inside=still_bound("WORKER_LOST", has_on_arrival=True, troubled_until=STOPPED_AT + 1),
        outside=[
            still_bound("WORKER_LOST", has_on_arrival=True, troubled_until=STOPPED_AT),
            still_bound("WORKER_LOST", troubled_until=STOPPED_AT + 1),
            still_bound(has_had=returning(True)),
        ],
    ),
    Border(
        program._SimLink.broken,
        "not is_overrun",
        quoting="32 MiB",
        inside=disconnected(101, SMALL_BUFFER),
        outside=[disconnected(100, SMALL_BUFFER), disconnected(101, {})],
    ),
]


# --- overload ---------------------------------------------------------------------------------------------------------
@case
def lapsed_in_a_wave(name):
    """The wave has struck the worker "a"."""
    workers = {one: Fake(name=one) for one in "ab"}
    load = Fake(world=FakeWorld(), _struck=[workers["a"]])
    OverloadLoad._lapsed(load, workers[name])
    return load.world.violations


@case
def arrived(times, **vetoes):
    counts = iter([Counter(s=10), Counter(s=10 + times)])
    vetoed = iter([Counter(s=5), Counter(s=5) + Counter(vetoes)])
    load = Fake(world=FakeWorld(), _arrivals=lambda: next(counts), _planned_vetoes=lambda: next(vetoed))
    next(OverloadLoad._settle(load, returning(1)))
    return load.world.violations


@case
def left_unserved(reason):
    """A client that does not log in again must be reached by `on_arrival`."""
    world, logins = FakeWorld(), []
    process_in(world, record_of(reason=reason))
    load = Fake(
        world=world,
        _ended=set(),
        _rng=Fake(choice=min, random=returning(0)),
        _ready_workers=returning(["a"]),
        arrive=lambda *request: logins.append(request),
    )
    OverloadLoad._bring_back_the_ended(load, [Fake(key="s", calls=0)])
    return not logins


OVERLOAD = [
    Border(
        OverloadLoad._lapsed,
        "worker in self._struck",
        quoting=(STOPS_OR_DIES, "After too long a pause", "The node stops or dies"),
        inside=lapsed_in_a_wave("a"),
        outside=[lapsed_in_a_wave("b")],
    ),
    Border(
        OverloadLoad._settle,
        "times > ARRIVALS_MAX + vetoes[session_id]",
        quoting="It receives a new handle",
        inside=arrived(5, s=2),
        outside=[arrived(4), arrived(6, s=2), arrived(4, other=1)],
    ),
    Border(
        OverloadLoad._bring_back_the_ended,
        "record.reason == OWNER_LOST",
        quoting="`OWNER_LOST`",
        inside=left_unserved("OWNER_LOST"),
        outside=[left_unserved("TTL_EXPIRED")],
    ),
]

BORDERS = [*WORKERS, *OVERLOAD]
