"""The sessions of a lost node are offered to `on_arrival` when an operator orders their failover."""

import pytest

from raftstore import SessionState, WorkerHost
from raftstore.testing.waiting import until
from tests.node.handles.rig import is_in_state, lose_all, servers, socket_of

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.parametrize("is_detached", [False, True], ids=["attached", "detached by a stall"])
async def test_a_session_arrives_after_a_manual_failover(is_detached):
    arrived = []
    async with (
        servers(is_worker=True) as (first, second, leader),
        WorkerHost(socket_of(second.node), on_arrival=arrived.append),
        WorkerHost(socket_of(leader.node), on_arrival=arrived.append),
    ):
        old = await first.login(value=b"key")
        if is_detached:
            first.node._call(lambda _: lose_all(first))
            await is_in_state(leader, SessionState.RECOVERING)
        await first.node.stop()
        await until(lambda: leader.node._runtime.takeovers.is_gone(first.id))
        await leader.node.failover_all(first.id)
        await until(lambda: any(arrived), "the session has arrived")
        [new] = arrived
        assert (new.binding, new.epoch, new.value) == (old.binding, old.epoch + 1, b"key")
