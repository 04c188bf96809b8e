"""How many releases may be open at once, and how long a node waits for those of a worker."""

import asyncio
import time
from contextlib import nullcontext

import pytest
import uvloop

from raftstore import WorkerHost
from raftstore.host.dispatch import RELEASE_MAX_S
from raftstore.host.release_window import (
    GROWTH_MAX,
    LATE_S,
    PROBE_S,
    QUEUE_S,
    RECENT_S,
    WINDOW_IN_TURN_MIN,
    WINDOW_MIN,
    ReleaseWindow,
)
from raftstore.system.backlog import BACKLOG_WORKERS_MAX
from raftstore.system.clock import SystemClock
from tests.node.handles.rig import address, servers, socket_of

HANDLES = 2 * BACKLOG_WORKERS_MAX


class Program:
    """Releases sessions through a window. With `connections`, the callbacks queue."""

    def __init__(self, connections=None, *, is_one_by_one=False):
        self.window = ReleaseWindow(SystemClock(), lambda: is_one_by_one)
        self._connections = asyncio.Semaphore(connections) if connections else nullcontext()
        self.longest_wait_s = 0
        self.begun = []
        self.created_s = self.latest_end_s = time.monotonic()

    async def release(self, session_id, takes_s, within_s=None):
        async with self.window.room(session_id, within_s) as has_room:
            if has_room:
                self.begun.append(session_id)
                begun_s = time.monotonic()
                with self.window.measuring(session_id):
                    async with self._connections:
                        self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - begun_s)
                        await asyncio.sleep(takes_s)
                self.latest_end_s = time.monotonic()
            return has_room

    async def bypass(self, session_id, within_s):
        """Release a session whose callback is quick, and needs no connection."""
        async with self.window.room(session_id, within_s) as has_room:
            if has_room:
                with self.window.measuring(session_id):
                    await asyncio.sleep(0.06)
            return has_room

    async def release_all(self, durations_s):
        """Return how long it took."""
        begun_s = time.monotonic()
        await asyncio.gather(*(self.release(str(number), one) for number, one in enumerate(durations_s)))
        return time.monotonic() - begun_s


@pytest.mark.parametrize(
    ("durations_s", "rounds"),
    [([0.05], 4), ([0.3], 4), ([1], 1), ([2.8], 1), ([1.6, 2.0, 2.4], 1), ([0] + [2.5] * 9, 1)],
    ids=["quick", "moderate", "slow", "very slow", "uneven", "some with nothing to do"],
)
async def test_independent_callbacks_need_few_rounds(durations_s, rounds):
    took_s = await Program().release_all(durations_s * (1_000 // len(durations_s)))
    assert took_s <= PROBE_S + rounds * max(durations_s) + 0.05


@pytest.mark.parametrize("is_one_by_one", [False, True])
async def test_one_stall_does_not_open_the_window(is_one_by_one):
    program = Program(1, is_one_by_one=is_one_by_one)
    await program.release_all([0.05] * 50 + [1.2] + [0.05] * 200)
    assert program.longest_wait_s < QUEUE_S + 1.2 + 0.2


@pytest.mark.parametrize("takes_s", [0.8, 2])
async def test_slow_callbacks_after_a_quick_one_do_not_flood_their_pool(takes_s):
    program = Program(10)
    await program.release_all([0.1] + [takes_s] * 300)
    assert program.longest_wait_s < QUEUE_S + takes_s


async def test_the_window_shrinks_when_the_program_slows_down():
    program = Program(1)
    await program.release_all([0.05] * 50 + [0.2] * 100)
    assert program.window.size <= LATE_S / 0.2


async def test_the_pace_of_one_crowd_does_not_apply_to_the_next():
    program = Program()
    await program.release_all([0.01] * 100)
    assert program.window.size > WINDOW_MIN
    await asyncio.sleep(RECENT_S + 0.1)
    assert program.window.size == WINDOW_MIN


async def test_a_caller_goes_before_those_that_wait():
    program = Program(1)
    draining = asyncio.create_task(program.release_all([0.1] * 100))
    await asyncio.sleep(1)
    begun = len(program.begun)
    assert await program.release("caller", 0.1, within_s=5)
    assert program.begun[begun] == "caller"
    await draining


async def test_a_caller_is_refused_if_its_release_would_end_too_late():
    program = Program(1)
    draining = asyncio.create_task(program.release_all([0.1] * 100))
    await asyncio.sleep(1)
    assert not await program.release("caller", 0.1, within_s=QUEUE_S / 2)
    await draining


@pytest.mark.parametrize("hanging", [2, WINDOW_MIN, 30])
async def test_a_caller_is_admitted_although_a_burst_of_callbacks_hangs(hanging):
    program = Program()
    await program.release_all([0.06] * WINDOW_MIN)
    burst = asyncio.gather(*(program.release(f"hanging-{number}", RELEASE_MAX_S, 9) for number in range(hanging)))
    await asyncio.sleep(0.1)
    assert await program.release("caller", 0.06, within_s=1)
    await burst


@pytest.mark.parametrize("within_s", [2, 100])
@pytest.mark.parametrize("takes_s", [0.4, 0.8, 1.5, 2.5])
async def test_a_queue_that_quick_callbacks_bypass_is_not_taken_for_a_hang(takes_s, within_s):
    program = Program(1)
    callers = (
        program.release(str(one), takes_s, within_s) if one % 6 else program.bypass(str(one), within_s)
        for one in range(100)
    )
    await asyncio.gather(*callers)
    assert program.longest_wait_s < (GROWTH_MAX + WINDOW_MIN) * takes_s


async def test_a_queue_is_not_forgotten_while_callers_wait_for_it():
    program = Program(1)

    async def roam(number):
        await asyncio.sleep(number / 15)
        await (program.release(str(number), 0.4, 2) if number % 6 else program.bypass(str(number), 2))

    await asyncio.gather(*map(roam, range(100)))
    assert program.longest_wait_s < LATE_S


async def test_one_slow_callback_among_independent_ones_is_not_taken_for_a_queue():
    program = Program()

    async def roam(number, takes_s):
        await asyncio.sleep(number / 30)
        return await program.release(str(number), takes_s, within_s=0.75)

    assert all(await asyncio.gather(*(roam(one, 1.3 if one == 30 else 0.15) for one in range(150))))


async def test_a_queue_is_forgotten_after_its_crowd():
    program = Program(1)
    await program.release_all([0.4] * 10)
    await asyncio.sleep(RECENT_S + 0.1)
    await program.bypass("alone", 1)
    assert all(await asyncio.gather(*(program.bypass(str(number), 0.5) for number in range(20))))


async def test_callbacks_that_run_one_by_one_use_all_of_their_callers_time():
    program = Program(1, is_one_by_one=True)
    await asyncio.gather(*(program.release(str(number), 0.01, within_s=1) for number in range(200)))
    assert program.latest_end_s - program.created_s == pytest.approx(1, abs=0.05)


async def test_a_caller_whose_time_is_nearly_over_keeps_its_handle():
    program = Program()
    await asyncio.gather(*(program.release(str(number), 0.45, within_s=1) for number in range(100)))
    assert program.latest_end_s - program.created_s <= 1


@pytest.mark.real_clock
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_the_next_release_begins_as_soon_as_one_ends(run):
    """A node runs on uvloop, whose timers are not those of asyncio."""
    window, begun = ReleaseWindow(SystemClock(), lambda: True), []

    async def release(session_id, may_end):
        async with window.room(session_id):
            with window.measuring(session_id):
                begun.append(session_id)
                await may_end.wait()

    async def main():
        events = [asyncio.Event() for _ in range(20)]
        releases = asyncio.gather(*(release(str(number), event) for number, event in enumerate(events)))
        for ended, event in enumerate(events):
            for _ in range(10):
                await asyncio.sleep(0)
            assert len(begun) >= min(ended + WINDOW_IN_TURN_MIN, len(events))
            event.set()
        await releases

    run(main())


async def test_a_caller_that_waits_for_a_blocked_program_holds_up_no_stop():
    program = Program()
    program.window = ReleaseWindow(SystemClock(), lambda: True, is_blocked=lambda: True)
    caller = asyncio.create_task(program.release("caller", 0.1, within_s=5))
    await asyncio.sleep(0)
    await program.release_all([0.1] * 4)
    assert not caller.done()
    assert not await caller


async def test_releases_that_wait_for_something_else_neither_close_nor_open_the_window():
    program = Program(1)

    async def frozen(session_id):
        async with program.window.room(session_id):
            await asyncio.sleep(20)

    waiting = asyncio.gather(*(frozen(f"frozen-{number}") for number in range(WINDOW_MIN)))
    await asyncio.sleep(0)
    assert await program.release_all([0.1] * 100) < 11
    assert program.longest_wait_s < QUEUE_S + 0.2
    await waiting


@pytest.mark.parametrize("stops", ["node", "host"])
async def test_slow_callbacks_of_a_worker_run_side_by_side(stops):
    """They need three rounds, which take longer than a worker may be silent."""
    released = []

    async def on_release(handle):
        await asyncio.sleep(2.8)
        released.append(handle)

    async with servers(1, is_worker=True, on_release=on_release) as (server,):
        handles = await asyncio.gather(*(server.login(f"user-{number}") for number in range(HANDLES + 20)))
        await getattr(server, stops).stop()
        assert len(released) == len(handles)


async def test_a_worker_that_hangs_holds_up_no_other(monkeypatch):
    monkeypatch.setattr("raftstore.node.requests.scans.SESSIONS_AT_ONCE", 4)
    may_return, released_s = asyncio.Event(), []
    async with (
        servers(1, is_worker=True, on_release=lambda _: may_return.wait()) as (hanging,),
        WorkerHost(
            socket_of(hanging.node), on_release=lambda _: released_s.append(time.monotonic()), release_veto=True
        ) as healthy,
    ):
        for number in range(20):
            await hanging.login(f"{number}-a")
            await healthy.login(f"{number}-b", binding=address())
        begun_s = time.monotonic()
        await hanging.node.stop()
        may_return.set()
        assert len(released_s) == 20 and max(released_s) < begun_s + 1


async def test_the_time_of_a_callback_does_not_count_as_its_queue():
    assert await Program().release_all([0.4] * 1_000) <= 4 * 0.4 + 0.05
