"""`on_arrival` gets each session that waits at its node."""

import pytest

from raftstore import SessionState
from raftstore.local import LocalNode
from tests.store.node.host.rig import Server, is_in_state, lose_all
from tests.store.node.one_node import config_in

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_session_that_was_waiting_before_a_restart_arrives_afterwards(tmp_path):
    config = config_in(tmp_path)
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        server = Server(node)
        await server.login()
        node._call(lambda _: lose_all(server))
        await is_in_state(server, SessionState.RECOVERING)
    node = LocalNode(config, "vpn-1", insecure=True)
    server = Server(node, reaches_clients=True)
    async with node:
        assert (await server.arrival()).session_id == "alice"
