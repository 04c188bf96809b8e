"""A crowd of releases lets the application's loop catch up after each batch, and no more often."""

from types import SimpleNamespace

import pytest

from raftstore.host.pacing import CALLBACKS_AT_ONCE_MAX, ReleasePacer
from raftstore.system.clock import SystemClock


@pytest.mark.parametrize(("batches", "more", "pauses"), [(1, 0, 0), (1, 1, 1), (2, 0, 1), (3, 5, 3)])
async def test_the_application_catches_up_once_for_each_batch(batches, more, pauses):
    marks = []
    idle = SimpleNamespace(threads=None, clock=SystemClock(), after_pending=marks.append, left_to_start_s=lambda _: 1)
    pacer = ReleasePacer(idle)
    for _ in range(batches * CALLBACKS_AT_ONCE_MAX + more):
        assert await pacer.wait()
    assert len(marks) == pauses
