"""A session that a takeover has bound needs no further commit, so its handle does not wait for an election."""

import pytest

from raftstore import WorkerHost
from raftstore.testing.waiting import until
from tests.node.handles.rig import servers, socket_of

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.slow
async def test_a_session_that_was_taken_over_arrives_while_its_node_has_no_quorum():
    arrived = []
    async with servers(is_worker=True) as (lost, *others):
        old = await lost.login(value=b"key")
        await lost.node.stop()
        await until(lambda: others[0].node._runtime.takeovers.is_gone(lost.id))
        await others[0].node.failover_all(lost.id)
        [heir] = await until(lambda: [server.node for server in others if server.node.owns("alice")])

        heir.isolate(set(heir.config.node_ids))
        await until(lambda: not heir.status()["quorum"])
        worker = WorkerHost(socket_of(heir), on_arrival=arrived.append)
        try:
            await worker.start(wait_ms=None)
            await until(lambda: arrived or not heir.owns("alice"))
            assert [(bool(new), new.binding, new.value) for new in arrived] == [(True, old.binding, b"key")]
        finally:
            await worker.stop()
