"""The bounds on the size of a release window, whatever the program's pace."""

import asyncio

import pytest

from raftstore.host.release_window import GROWTH_MAX, PROBE_S, WINDOW_MIN, ReleaseWindow
from raftstore.system.clock import SystemClock


async def most_at_once(durations_s, *, size_max=None, within_s=None, for_s):
    """Return how many of these independent releases run together during the first seconds."""
    window, running, counts = ReleaseWindow(SystemClock(), lambda: False, size_max), set(), []

    async def release(session_id, takes_s):
        async with window.room(session_id, within_s):
            with window.measuring(session_id):
                running.add(session_id)
                counts.append(len(running))
                await asyncio.sleep(takes_s)
                running.remove(session_id)

    releases = asyncio.gather(*(release(str(number), one) for number, one in enumerate(durations_s)))
    await asyncio.sleep(for_s)
    most = max(counts)
    await releases
    return most


@pytest.mark.parametrize("size_max", [WINDOW_MIN, 10, 50])
@pytest.mark.parametrize("takes_s", [0.1, 2 * PROBE_S], ids=["growing", "probing"])
async def test_no_more_releases_are_open_than_the_program_runs_at_once(takes_s, size_max):
    assert await most_at_once([takes_s] * 100, size_max=size_max, for_s=2) == size_max


@pytest.mark.parametrize("quick_s", [0.001, 0.01, 0.1])
async def test_one_quick_release_opens_the_window_only_so_far(quick_s):
    assert await most_at_once([quick_s] + [0.4] * 100, for_s=0.3) == GROWTH_MAX


async def test_a_crowd_of_callers_gets_no_place_beyond_the_window():
    assert await most_at_once([0.4] * 20, within_s=60, for_s=0.3) == WINDOW_MIN
