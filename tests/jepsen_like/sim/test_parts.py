"""Tests of each part of the simulator, because a faulty simulator would find no errors."""

import asyncio
import errno
import inspect
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from random import Random
from typing import Any

import pytest

from jepsen_like.sim import mutants
from jepsen_like.sim.cluster.watch import Held, Promise, Tracker
from jepsen_like.sim.machine.data_path import DataPaths, EmbedderGateway
from jepsen_like.sim.machine.disk import SimDisk
from jepsen_like.sim.machine.network import SimNetwork
from jepsen_like.sim.machine.virtual_time import MS, Life, Scheduler, SimClock, SimLoop, Spinning
from jepsen_like.sim.plans.plan import FAULT_KINDS, FOUNDING, RARE_FAULTS, RESTORE, REVOKE, UPGRADE, draw, shrink
from raftstore.core.lease import Owned


def make_loop() -> tuple[Scheduler, SimLoop, list[str]]:
    scheduler, errors = Scheduler(), list[str]()
    return scheduler, SimLoop(scheduler, Life(), errors.append), errors


def test_a_loop_runs_coroutines_on_virtual_time() -> None:
    """Sleeping for an hour takes no real time, and coroutines run in the right order."""
    scheduler, loop, errors = make_loop()
    seen: list[tuple[str, int]] = []

    async def sleeper(name: str, seconds: float) -> None:
        await asyncio.sleep(seconds)
        seen.append((name, scheduler.now // (1_000 * MS)))

    async def both() -> None:
        await asyncio.gather(loop.create_task(sleeper("late", 3600)), loop.create_task(sleeper("early", 1)))

    loop.run(loop.create_task, both())
    scheduler.run_until(4_000 * 1_000 * MS)
    assert seen == [("early", 1), ("late", 3600)]
    assert errors == []


def test_a_dying_process_closes_the_work_that_it_fails_to_start() -> None:
    """Otherwise Python would warn that it was never awaited."""
    scheduler, loop, _ = make_loop()
    made = []

    async def work() -> None:
        try:
            await asyncio.sleep(1)
        finally:
            made.append(asyncio.sleep(1))
            with suppress(RuntimeError):
                await asyncio.create_task(made[0])

    loop.start(work())
    scheduler.run_until(MS)
    loop.die()
    assert inspect.getcoroutinestate(made[0]) == inspect.CORO_CLOSED


def test_each_task_has_its_own_context_variables() -> None:
    """The node uses a context variable to detect calls from inside `on_release`."""
    scheduler, loop, errors = make_loop()
    name = ContextVar[str]("name")
    seen: list[str] = []

    async def remember(value: str) -> None:
        name.set(value)
        await asyncio.sleep(1)
        seen.append(name.get())

    for value in ("first", "second"):
        loop.run(loop.create_task, remember(value))
    scheduler.run_until(2_000 * MS)
    assert (seen, errors) == (["first", "second"], [])


@pytest.mark.parametrize("uses_timer", [False, True])
def test_a_process_that_never_waits_is_stopped(uses_timer) -> None:
    """Otherwise a process that never waits would stop virtual time."""
    scheduler, loop, _ = make_loop()

    def again() -> None:
        if uses_timer:
            loop.call_later(0, again)
        else:
            loop.call_soon(again)

    again()
    with pytest.raises(Spinning, match="events at"):
        scheduler.run_until(MS)


def test_a_wait_ends_at_its_timeout() -> None:
    """The timeouts of asyncio work on the simulated loop."""
    scheduler, loop, _ = make_loop()
    ended: list[float] = []

    async def waits() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(loop.create_future(), 2.5)
        ended.append(loop.time())

    loop.run(loop.create_task, waits())
    scheduler.run_until(10_000 * MS)
    assert ended == [pytest.approx(2.5, abs=0.001)]


def test_a_thread_takes_the_time_of_its_disk() -> None:
    """The loop gets the result of a thread only when the syncs of that thread are done."""
    scheduler, loop, _ = make_loop()
    disk = SimDisk(Random(1))
    disk.sync_min_ns = disk.sync_max_ns = 700 * MS
    loop.on_thread_begin, loop.thread_now = disk.begin, lambda: disk.cursor
    notifications: list[int] = []

    def work() -> None:
        loop.call_soon_threadsafe(lambda: notifications.append(scheduler.now))
        disk.open("/f", create=True).datasync()
        loop.call_soon_threadsafe(lambda: notifications.append(scheduler.now))

    async def works() -> None:
        await loop.run_in_executor(None, work)
        notifications.append(scheduler.now)

    loop.run(loop.create_task, works())
    scheduler.run_until(2_000 * MS)
    assert notifications[0] < MS
    assert min(notifications[1:]) >= 700 * MS
    assert len(notifications) == 3


def test_a_dead_process_has_no_effects() -> None:
    """Whatever a process has scheduled or is waiting for ends with the process."""
    scheduler, loop, errors = make_loop()
    seen: list[str] = []

    async def stubborn() -> None:
        try:
            await asyncio.sleep(1)
            seen.append("woke up")
        finally:
            await asyncio.sleep(1)

    loop.run(loop.create_task, stubborn())
    scheduler.at(500 * MS, loop.die)
    scheduler.run_until(5_000 * MS)
    assert seen == []
    assert errors == []


def test_a_paused_process_resumes_in_order() -> None:
    """A pause delays all events but keeps their order. If only the loop stalls, threads keep running."""
    scheduler, life = Scheduler(), Life()
    seen: list[str] = []
    for name, when, on_loop in (("a", 10, True), ("thread", 20, False), ("b", 30, True)):
        scheduler.at(when, seen.append, name, life=life, on_loop=on_loop)
    life.stalled_until = 100
    scheduler.run_until(50)
    assert seen == ["thread"]
    scheduler.run_until(200)
    assert seen == ["thread", "a", "b"]


def written(disk: SimDisk, at: int, *, sync: bool) -> Any:
    disk.begin(at)
    file = disk.open("/f", create=True)
    file.pwrite(b"old", 0)
    file.datasync()
    disk.sync_dir("/")
    if sync:
        file.pwrite(b"new", 0)
        file.datasync()
    return file


def test_a_power_loss_before_the_sync_completes_may_lose_the_data() -> None:
    """Data is safe only from the instant at which its sync is done."""
    disk = SimDisk(Random(1))
    disk.sync_min_ns = disk.sync_max_ns = 10
    written(disk, 0, sync=True)  # completes at 10, 20 (the name) and 30
    disk.lose_power(25, 0.0)
    assert disk.open("/f").pread(3, 0) == b"old"


def test_a_power_loss_afterwards_keeps_it() -> None:
    """What was synced survives."""
    disk = SimDisk(Random(1))
    disk.sync_min_ns = disk.sync_max_ns = 10
    written(disk, 0, sync=True)
    disk.lose_power(30, 0.0)
    assert disk.open("/f").pread(3, 0) == b"new"


def test_what_came_after_the_crash_never_happened() -> None:
    """A thread may be ahead of the world's time. What it does after the instant of the crash never happens."""
    disk = SimDisk(Random(1))
    disk.sync_min_ns = disk.sync_max_ns = 10
    written(disk, 0, sync=True)
    disk.kill(15)  # the second write was made at 20
    assert disk.open("/f").pread(3, 0) == b"old"


def test_an_unsynced_name_may_be_lost() -> None:
    """A file is lost if its directory was not synced, even if its data was."""
    disk = SimDisk(Random(1))
    disk.begin(0)
    file = disk.open("/f", create=True)
    file.pwrite(b"x", 0)
    file.datasync()
    disk.lose_power(10**12, 0.0)
    assert not disk.exists("/f")


def test_a_disk_fails_when_told_and_when_full() -> None:
    """The chosen call raises an error, and so does a write that exceeds the capacity."""
    disk = SimDisk(Random(1))
    file = disk.open("/f", create=True)
    disk.fail_in["sync"] = 0
    with pytest.raises(OSError, match="input/output"):
        file.datasync()
    disk.capacity_bytes = 2
    with pytest.raises(OSError) as full:
        file.pwrite(b"abc", 0)
    assert full.value.errno == errno.ENOSPC


def test_cuts_overlap() -> None:
    """If two cuts separate a pair, it stays separated until both have ended."""
    network = SimNetwork(Scheduler(), Random(1))
    first, second = network.block([("a", "b")]), network.block([("a", "b")])
    first()
    assert network.is_blocked("a", "b")
    second()
    assert not network.is_blocked("a", "b")


def test_a_clock_converts_both_ways() -> None:
    """The clock computes the first instant at which it will show a given time."""
    scheduler = Scheduler()
    clock = SimClock(scheduler, 5_000, 50_000)
    scheduler.now = 1_000_000
    clock.drift(-50_000)
    for local in range(clock.now_ns(), clock.now_ns() + 5_000, 7):
        when = clock.world_ns(local)
        scheduler.now, before = when, scheduler.now
        assert clock.now_ns() >= local
        scheduler.now = when - 1
        assert clock.now_ns() < local or when - 1 < before
        scheduler.now = before


def watched_lists(found: list[str]) -> tuple[Scheduler, list[Owned], list[Tracker]]:
    """Return the watched lists of sessions of two nodes, and all errors that were found."""
    scheduler = Scheduler()
    promise = Promise(scheduler, lambda *_, **__: None, lambda kind, detail: found.append(kind))
    clock = SimClock(scheduler, 0, 0)
    lists = [Owned(clock), Owned(clock)]
    for owned in lists:
        owned.extend_lease(10**12)
    return scheduler, lists, [Tracker(promise, f"p{i}", f"n{i}", clock, owned) for i, owned in enumerate(lists)]


def test_two_owners_are_seen_immediately() -> None:
    """A second owner is an error during the first one's interval, but not after it."""
    found = list[str]()
    scheduler, lists, trackers = watched_lists(found)
    lists[0].grant("s", 1, 10**12)
    lists[0].keep_until(100)
    trackers[0].poll()
    scheduler.now = 100
    lists[1].grant("s", 2, 10**12)
    lists[1].keep_until(300)
    trackers[1].poll()
    assert found == []
    lists[0].keep_until(200)
    trackers[0].poll()
    assert set(found) == {"dual_owner"}


@pytest.mark.plain
def test_a_second_owner_is_seen_within_an_event() -> None:
    """Both own the session only during one event, but another thread could have asked at that time."""
    found = list[str]()
    _, lists, trackers = watched_lists(found)
    lists[0].grant("s", 1, 10**12)
    lists[0].keep_until(100)
    trackers[0].poll()
    lists[1].keep_until(100)
    lists[1].grant("s", 2, 10**12)
    lists[1].revoke("s")
    trackers[1].poll()
    assert found == ["dual_owner"]


@pytest.mark.plain
@pytest.mark.parametrize("defect", ["lease-read-after-list", None])
def test_an_answer_that_was_never_true_is_seen(defect: str | None) -> None:
    """A thread reads the list before the session is removed, and the lease after it was renewed."""
    found = list[str]()
    with mutants.MUTANTS[defect]() if defect else nullcontext():
        _, lists, _ = watched_lists(found)
        lists[0].grant("s", 1, 10**12)
        lists[0].revoke("s")
        lists[0].keep_until(100)
    assert found == (["torn_answer"] if defect else [])


def test_the_watched_list_records_every_change() -> None:
    """That holds for every way in which the node changes its list."""
    held = Held({})
    for change in (lambda: held.__setitem__("a", 1), lambda: held.pop("a", None), held.clear):
        held.is_changed = False
        change()
        assert held.is_changed


def test_plans_use_every_kind_of_fault() -> None:
    """All kinds are in the plans of some seeds, and no seed has all of them."""
    kinds = [set(draw(seed).fault_kinds) for seed in range(120)]
    assert set().union(*kinds) == {*FAULT_KINDS, *RARE_FAULTS, FOUNDING, UPGRADE, RESTORE, REVOKE}
    assert all(len(some) < len(FAULT_KINDS) for some in kinds)


def test_a_plan_shrinks_to_what_matters() -> None:
    """Only the faults and operations that make the plan fail are left."""
    plan = draw(12)
    needed, op = plan.faults[len(plan.faults) // 2], plan.ops[17]
    smaller = shrink(plan, lambda tried: needed in tried.faults and op in tried.ops)
    assert smaller.faults == (needed,)
    assert smaller.ops == (op,)


def test_a_data_path_outlives_its_process_until_the_lease_expires() -> None:
    """If another gateway carries the session before then, that is a violation. Afterwards it is not."""
    scheduler = Scheduler()
    found: list[tuple[str, str]] = []
    paths = DataPaths(lambda kind, detail: found.append((kind, detail)), lambda: scheduler.now)
    clock = SimClock(scheduler, 0, 0)
    first = EmbedderGateway(paths, "n1/1", clock, lambda *_: True, lambda: 100)
    second = EmbedderGateway(paths, "n2/1", clock, lambda *_: True, lambda: 1_000)
    first.begin("s", 1)
    scheduler.now += 99
    second.begin("s", 2)
    assert [kind for kind, _ in found] == ["two_gateways"]
    scheduler.now += 1
    second.begin("s", 3)
    paths.forget("n2")
    assert len(found) == 1 and list(paths.gateways) == ["n1/1"]
