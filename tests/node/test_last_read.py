"""A call that times out during a read reports what it was waiting for, not a missing quorum."""

import asyncio

import pytest

from raftstore import Reason, Rejected, SessionHost, Unavailable, local_cluster
from tests.support.virtual_cluster import BINDING

pytestmark = pytest.mark.usefixtures("without_tls")
TIMEOUT_MS = 2_000
SETTINGS = {"sessions": {"freeze_timeout_ms": 600_000}, "timing": {"lease_ttl_ms": 10_000}}


def let_later_reads_time_out(node):
    """Make each read after the first one fail just before its timeout, as it does when a timer fires early."""
    get, clock = node.get, node._runtime.clock

    async def time_out(session_id, *, timeout_ms):
        until_ns = clock.now_ns() + (timeout_ms - 1) * 1_000_000
        await asyncio.sleep(max(0, timeout_ms - 20) / 1_000)
        while clock.now_ns() < until_ns:
            pass
        raise Unavailable(Reason.NO_QUORUM, "the read has timed out")

    async def first(session_id, *, timeout_ms):
        node.get = time_out
        return await get(session_id, timeout_ms=timeout_ms)

    node.get = first


@pytest.mark.parametrize("call", ["attach", "login"])
async def test_the_refusal_names_the_obstacle_and_does_not_come_before_the_deadline(call):
    async with local_cluster(3, **SETTINGS) as nodes:
        first, second, third = nodes.values()
        second.on_assigned(lambda session: None)
        bind = third.attach if call == "attach" else SessionHost(third).login
        await first.create("s", binding=BINDING)
        await first.migrate("s", expected_version=1, to="vpn-2")
        let_later_reads_time_out(third)
        clock = third._runtime.clock
        deadline_ns = clock.now_ns() + TIMEOUT_MS * 1_000_000
        with pytest.raises(Rejected) as refused:
            await bind("s", binding=BINDING, timeout_ms=TIMEOUT_MS)
        assert refused.value.reason is Reason.OWNER_STILL_LIVE
        assert clock.now_ns() >= deadline_ns
