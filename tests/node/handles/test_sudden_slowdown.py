"""Releases that were admitted at a quick pace may wait for longer than their own time, while the program works."""

import pytest

from raftstore import BlockingWorkerHost, WorkerHost
from tests.node.handles.crowds import Program, crowd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_tls")]


@pytest.mark.parametrize("host", [WorkerHost, BlockingWorkerHost], ids=lambda host: host.__name__)
async def test_a_drain_loses_no_value_when_the_callbacks_slow_down(host):
    async with crowd(host, Program(clients=20, query_s=0.01, stall=(8, 0.6, 0.6))) as site:
        await site.drain()
        assert await site.saved() == 20
