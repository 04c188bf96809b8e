"""The borders of the ledger of last values."""

import logging

from jepsen_like.sim.hosts import value_ledger
from jepsen_like.sim.hosts.program import Server, Watched
from jepsen_like.sim.hosts.value_ledger import SILENCE_NS, ValueLedger
from jepsen_like.sim.machine.virtual_time import MS
from tests.jepsen_like.checkers.short_histories import at
from tests.jepsen_like.exemptions.border import Border, case
from tests.jepsen_like.exemptions.events import event, handle, of_handle, rot, stored, transition
from tests.jepsen_like.exemptions.fakes import (
    DEADLINE_MS,
    LEASE_MS,
    NOW,
    NOW_MS,
    Fake,
    FakeServer,
    FakeWorld,
    finish,
    health_of,
    process_in,
    record_of,
    returning,
)

TIMEOUT_NS = (DEADLINE_MS + 2 * LEASE_MS) * MS
NAMED = "the last value of session s was not saved, because it is a test"
CANNOT_KEEP = "cannot keep the value on its disk"
TAKEOVER = transition(5, 2, "OwnerChanged", "take", value="key")
ENDED = event(6, "host_ended", made=0, state_version=2)


class Stage:
    """The only handle of n1 has just returned a last value. It is not saved unless the history says so."""

    def __init__(self, *history, record=None, is_worker=False, takes_ms=0):
        self.world = world = FakeWorld(handle(), *history, host=Fake(costs=None, release_lock_ms=0, slow_releases=0))
        self.process = process = process_in(world, record)
        process.life.is_gone = False
        process.core.stopped, process.core.raft.cluster_id = None, "c"
        process.config = Fake(node=returning(Fake(data_dir="/data")))
        process.machine.disk = Fake(names={}, is_wrong=False, is_damaged=False, failures=0)
        process.runtime.departures = Fake(allows=returning(True))
        self.ledger = ValueLedger(world, health_of(process))
        self.server = server = FakeServer(process)
        server.life = Fake(is_gone=False) if is_worker else process.life
        server.on_last_value = self.ledger.returned
        server._rng = Fake(random=returning(0.5), choice=min)
        served = Fake(session_id="s", session=Fake(created_at_ms=0))
        server._all[served] = Watched(served, "first", process)

        async def work(takes_s):
            world.advance_to(NOW + takes_ms * MS)

        server._work = work
        finish(server._release(served))

    def log(self, *lines, level=logging.WARNING):
        for line in lines:
            self.ledger.read(self.server.life, logging.makeLogRecord({"msg": line, "levelno": level}))

    def wait(self, lasts_ns=TIMEOUT_NS + 1):
        """Return the violations after that time."""
        self.world.advance_to(self.world.scheduler.now + lasts_ns)
        self.ledger._poll()
        return self.world.violations


@case
def held(*history, logs=(NAMED,), level=logging.WARNING, **options):
    stage = Stage(*history, **options)
    stage.log(*logs, level=level)
    return stage.wait()


@case
def held_by_a_worker(*, lasts_ns=TIMEOUT_NS + SILENCE_NS + 1, troubled_until=0, is_gone=False):
    stage = Stage(is_worker=True)
    stage.server.troubled_until, stage.server.life.is_gone = troubled_until, is_gone
    return stage.wait(lasts_ns)


@case
def offered(session_id):
    stage = Stage()
    stage.process.runtime.departures.allows = lambda other, _: other != session_id
    return stage.wait()


@case
def found_on_disk(*history, cluster="c", is_from_disk=True, **disk):
    stage = Stage(*history)
    stage.ledger._open["last-first"].is_from_disk = is_from_disk
    stage.process.core.raft.cluster_id = cluster
    vars(stage.process.machine.disk).update(disk)
    stage.log(NAMED)
    return stage.wait()


@case
def stopped(*, written=1, failure=None, after_ns=1):
    """The node offers one other value to its disk, and only warns of this one."""
    stage = Stage()
    stage.process.core.stopped = failure

    async def keep(values):
        return written

    async def stop():
        stage.world.advance_to(NOW + after_ns)
        await stage.ledger._keep(stage.process, keep, ["other"])
        stage.log(NAMED)

    finish(stage.ledger.stop(stage.process, stop))
    return stage.world.violations


@case
def answered(*, is_after_the_next_handle):
    stage = Stage(is_worker=True)
    made = event(NOW_MS, "host_made", state_version=1) | {"index": len(stage.world.history)}
    stage.world.history += [made] * is_after_the_next_handle
    stage.ledger.received(stage.process, "last-first")
    stage.world.history += [made] * (not is_after_the_next_handle)
    stage.server.life = stage.process.life
    stage.log(NAMED)
    return stage.wait()


def failed_write(at_ms=NOW_MS + 1, *, reason="REQUEST_EXPIRED", node="n1", key="s"):
    return at(at_ms, "fail", "set_value", node=node, key=key, value={"reason": reason})


def fault(kind):
    return at(5, "info", "fault", value={"kind": kind, "detail": "s at n1"})


BORDERS = [
    Border(
        Server._release,
        "last_value is not None and not is_late",
        quoting="takes longer than three seconds",
        inside=held(takes_ms=3_000),
        outside=[held(takes_ms=2_999)],
    ),
    Border(
        ValueLedger._keep,
        "count == len(values)",
        quoting=CANNOT_KEEP,
        inside=stopped(written=0),
        outside=[stopped()],
    ),
    Border(
        ValueLedger._keep,
        "process.core.stopped is None",
        inside=stopped(failure="STORAGE_FAILED"),
        outside=[stopped()],
    ),
    Border(
        ValueLedger.stop,
        "value.held_since < self._keeps_until.get(holder.life, 0)",
        inside=stopped(after_ns=0),
        outside=[stopped(after_ns=1)],
    ),
    Border(
        ValueLedger._review,
        "value.holder.life.is_gone",
        quoting="The process crashes",
        inside=held_by_a_worker(is_gone=True),
        outside=[held_by_a_worker()],
    ),
    Border(
        ValueLedger._is_due,
        "max(value.held_since, value.server.troubled_until) < since - SILENCE_NS",
        inside=held_by_a_worker(troubled_until=NOW + 1),
        outside=[held_by_a_worker(troubled_until=NOW)],
    ),
    Border(
        ValueLedger._is_due,
        "next(expiries, 0) >= since",
        inside=held(failed_write()),
        outside=[
            held(failed_write(NOW_MS)),
            held(failed_write(NOW_MS), failed_write()),
            held(failed_write(reason="VERSION_MISMATCH")),
            held(failed_write(node="n2")),
            held(failed_write(key="other")),
        ],
    ),
    Border(
        ValueLedger._is_due,
        "not node.runtime.departures.allows(value.session_id, Act.WRITE)",
        quoting="the owner holds it back",
        inside=offered("s"),
        outside=[offered("other")],
    ),
    Border(
        ValueLedger._account,
        "self._take_warning(value)",
        inside=held(TAKEOVER, logs=["n1 is stopping, and released 1 session. It lost 1 last value"]),
        outside=[
            held(TAKEOVER, logs=[]),
            held(TAKEOVER, level=logging.INFO),
            held(TAKEOVER, logs=[NAMED.replace("session s", "session other")]),
            held(TAKEOVER, logs=["n1: a worker disconnected and lost 1 session"]),
        ],
    ),
    Border(
        value_ledger._has_ended,
        "standing(machine, record, max(machine.clock_ms, process.core.cluster_clock.now_ms())) is not None",
        inside=held(record=record_of(expires_at_ms=NOW_MS), logs=[]),
        outside=[held(record=record_of(expires_at_ms=NOW_MS + 1), logs=[])],
    ),
    Border(
        ValueLedger._is_corrupted,
        "value.is_from_disk and (disk.is_damaged or disk.failures)",
        quoting=CANNOT_KEEP,
        inside=found_on_disk(is_damaged=True),
        outside=[found_on_disk(), found_on_disk(is_from_disk=False, is_damaged=True, failures=1)],
    ),
    Border(
        ValueLedger._is_corrupted,
        'disk.is_wrong and any((fault["kind"], fault["detail"]) == ("rot", place) for fault in faults)',
        quoting="Memory is not corrupted",
        inside=found_on_disk(rot(5), is_wrong=True),
        outside=[
            found_on_disk(rot(5)),
            found_on_disk(rot(5, "s at n2"), is_wrong=True),
            found_on_disk(fault("flip"), is_wrong=True),
        ],
    ),
    Border(
        ValueLedger._is_restored,
        'node.core.raft.cluster_id != self._world.history[value.watched.made]["value"]["cluster"]',
        quoting="unknown what the old cluster last acknowledged",
        inside=found_on_disk(cluster="restored"),
        outside=[found_on_disk()],
    ),
    Border(
        ValueLedger._changes,
        'made["index"] < event["index"] < value.held_from',
        quoting="A worker misses its deadline",
        inside=answered(is_after_the_next_handle=True),
        outside=[answered(is_after_the_next_handle=False)],
    ),
    Border(
        ValueLedger._changes,
        'is_older or fields["event"] in ("Renewed", "Rebound", "Detached") or fields["op"] == "keep"',
        quoting="binding or value changes first",
        inside=held(stored(5, "a")),
        outside=[
            held(stored(5, "a"), ENDED),
            held(of_handle(4, "host_save", value="a"), stored(5, "a")),
            held(transition(5, 2, "Renewed", "renew")),
            held(transition(5, 2, "Detached", "detach")),
            held(transition(5, 2, "Reattached", "keep", value="key")),
        ],
    ),
]
