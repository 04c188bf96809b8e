"""A host's call sleeps between its attempts, so that it cannot starve the node's event loop."""

import asyncio

import pytest

from raftstore.node.calls.backoff import _PREDECESSOR
from tests.node.handles.rig import PATIENCE_MS, servers

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_call_whose_blocker_is_already_gone_backs_off():
    """A restarted node without a majority still names its previous process as the blocker after each attempt."""
    async with servers(1) as (server,):
        backoff = server.node._runtime.registry.backoff
        woken = []

        async def sleep(session_id, blocker, attempts):
            await server.node._bridge.run(backoff.sleep(session_id, blocker, attempts, PATIENCE_MS))
            woken.append(session_id)

        await asyncio.gather(sleep("long back-off", _PREDECESSOR, 4), sleep("short back-off", None, 2))
        assert woken == ["short back-off", "long back-off"]
