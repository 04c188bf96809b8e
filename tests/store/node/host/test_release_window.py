"""How many releases a stop requests from a worker at once, and how long it waits for them."""

import asyncio
import time

import pytest

from raftstore import WorkerHost
from raftstore.store.node.workers.window import WINDOW_MAX, WINDOW_MIN, WINDOW_PAUSE_S, ReleaseWindow
from raftstore.system.clock import SystemClock
from tests.store.node.host.rig import address, servers, socket_of

HANDLES = 2 * WINDOW_MAX
SILENCE_MAX_S = 3.5


@pytest.fixture
async def window():
    """A window at which all handles are waiting."""
    window = ReleaseWindow(SystemClock(), SILENCE_MAX_S)
    waiting = [asyncio.create_task(window.enter(handle, HANDLES)) for handle in range(HANDLES)]
    await asyncio.sleep(0.01)
    yield window
    for task in waiting:
        task.cancel()


def open_in(window):
    return sum(handle in window for handle in range(HANDLES))


async def test_a_worker_that_answers_in_order_gets_about_as_many_as_it_has_just_answered(window):
    assert open_in(window) == WINDOW_MIN
    for handle in range(50):
        window.note_answer(handle, is_failure=False)
        await asyncio.sleep(0.1)
    assert WINDOW_MIN < open_in(window) <= WINDOW_MIN + 5


async def test_a_worker_that_answers_out_of_order_gets_the_maximum(window):
    window.note_answer(1, is_failure=False)
    await asyncio.sleep(0.01)
    assert open_in(window) == WINDOW_MAX


async def test_a_silent_worker_gets_the_maximum_first(window):
    await asyncio.sleep(WINDOW_PAUSE_S)
    assert open_in(window) == WINDOW_MAX
    await asyncio.sleep(WINDOW_PAUSE_S)
    assert open_in(window) == HANDLES


@pytest.mark.parametrize(
    ("handle", "after_s", "is_failure", "is_progress"),
    [(0, 2.9, False, True), (0, 1, True, True), (0, 3, True, False), (HANDLES + 1, 1, False, False)],
    ids=["a release", "a quick failure", "a timeout", "a later handle"],
)
async def test_only_progress_extends_the_wait(window, handle, after_s, is_failure, is_progress):
    asked_ns = SystemClock.now_ns()
    await asyncio.sleep(after_s)
    window.note_answer(handle, is_failure=is_failure)
    assert (window.left_s(asked_ns) > SILENCE_MAX_S - 0.1) is is_progress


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
    monkeypatch.setattr("raftstore.store.node.intake.session_lists.SESSIONS_AT_ONCE", 4)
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
