"""The summary of a stop counts each release and each last value that the stop has not dealt with."""

import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from raftstore.host import dispatch
from raftstore.node.requests.session_locks import SessionLocks
from raftstore.node.serving.kept_values import KeptValues
from raftstore.storage.last_values import KeptValue
from raftstore.system.wording import counted
from tests.node.handles.rig import servers

pytestmark = pytest.mark.usefixtures("without_tls")


def fail(_):
    raise OSError("the database is down")


def summary_of(server, caplog):
    [summary] = (text for text in caplog.messages if text.startswith(f"{server.id} is stopping, and"))
    return summary


@pytest.mark.parametrize(("before", "count"), [(0, 2), (0, 3), (2, 3)])
async def test_each_callback_that_fails_during_the_stop_may_have_lost_a_value(before, count, caplog):
    async with servers(1, on_release=fail, release_veto=False) as (server,):
        handles = [await server.login(f"user-{number}") for number in range(before + count)]
        for handle in handles[:before]:
            await server.host.end(handle.session_id)
        await server.node.stop()
    assert summary_of(server, caplog).endswith(f"released {count} sessions. It may have lost {count} last values")


@pytest.mark.parametrize("count", [2, 3, 4])
async def test_a_callback_that_never_starts_counts_as_skipped_even_without_a_veto(count, caplog):
    def block_the_loop(_):
        time.sleep(dispatch.RELEASE_MAX_S + 1)  # This is the fault, and it passes on the virtual clock.

    async with servers(1, on_release=block_the_loop, release_veto=False) as (server,):
        for number in range(count):
            await server.login(f"user-{number}")
        await server.node.stop()
    assert f"skipped {counted(count - 1, 'release')} after it had released 1 session," in summary_of(server, caplog)


@pytest.mark.parametrize(("fitting", "kept"), [(1, 0), (2, 0), (3, 1), (5, 3)])
async def test_the_values_of_an_earlier_stop_do_not_count_as_kept_by_this_one(fitting, kept):
    def values(names):
        return [KeptValue(name, 1, 1, 1, (), b"last") for name in names]

    kept_values = KeptValues(SimpleNamespace(failed=None), SessionLocks())
    kept_values.begin(SimpleNamespace(keep_last_values=AsyncMock(return_value=fitting)), values("ab"))
    assert await kept_values.keep(values("cde")) == kept
