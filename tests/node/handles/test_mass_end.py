"""A job that ends many sessions harms neither the program that releases them nor its other clients."""

import asyncio

import pytest

from raftstore.testing.waiting import until
from tests.node.handles.rig import PATIENCE_MS, both_hosts, servers

pytestmark = pytest.mark.usefixtures("without_tls")

CROWD = [f"client-{number}" for number in range(64)]


class OneByOne:
    """An `on_release` that needs a lock, as a blocking one does."""

    def __init__(self, each_s=0.1):
        self._each_s = each_s
        self._lock = asyncio.Lock()
        self.released = []

    async def release(self, handle):
        async with self._lock:
            await asyncio.sleep(self._each_s)
        self.released.append(handle.session_id)


def end_crowd(server):
    return asyncio.gather(*(server.host.end(one, timeout_ms=PATIENCE_MS) for one in CROWD))


@both_hosts
@pytest.mark.parametrize("at", [0, 1], ids=["at the owner", "elsewhere"])
async def test_a_client_roams_while_a_crowd_is_ended_behind_a_slow_release(is_worker, at):
    program = OneByOne()
    async with servers(is_worker=is_worker, on_release=program.release) as made:
        await asyncio.gather(*(made[0].login(one) for one in (*CROWD, "alice")))
        ending = end_crowd(made[at])
        await until(lambda: program.released)
        handle = await made[1].reconnect(counter=1)
        assert all(await ending)
        assert handle.is_live
        assert program.released.index("alice") < len(CROWD) / 2


@both_hosts
async def test_callbacks_for_another_nodes_ends_may_queue_as_those_of_roams_do(is_worker):
    program, crowd = OneByOne(each_s=0.5), CROWD[:12]
    async with servers(is_worker=is_worker, on_release=program.release) as (owner, other, _):
        handles = await asyncio.gather(*(owner.login(one) for one in crowd))
        ends = (other.host.end(one, reason="QUOTA", timeout_ms=PATIENCE_MS) for one in crowd)
        assert await asyncio.gather(*ends, return_exceptions=True) == [True] * len(crowd)
        assert {handle.reason for handle in handles} == {"QUOTA"}


async def test_ends_that_wait_in_a_worker_delay_no_login(monkeypatch):
    monkeypatch.setattr("raftstore.host.worker.calls.WORKER_BINDS_SENT_MAX", 4)
    program = OneByOne()
    async with servers(is_worker=True, on_release=program.release) as (first, second, _):
        await asyncio.gather(*(first.login(one) for one in CROWD))
        ending = end_crowd(second)
        await until(lambda: program.released)
        assert await second.login()
        assert len(program.released) < len(CROWD) / 2
        assert all(await ending)
