"""`raftstore run` takes the limit for the releases of its stop from its environment."""

import asyncio
import signal

import pytest

from raftstore import Binding, WorkerHost
from raftstore.testing.processes import LocalProcesses

pytestmark = pytest.mark.real_clock


async def test_a_stop_of_the_service_has_the_configured_limit():
    may_return = asyncio.Event()
    async with LocalProcesses(1) as cluster:
        cluster.kill("vpn-1")
        await cluster.wait_ended("vpn-1", 30)
        cluster.start("vpn-1", env={"RAFTSTORE_RELEASE_TIMEOUT": "200ms"})
        await cluster.wait_ready("vpn-1")
        socket = cluster.config.node("vpn-1").worker_socket
        async with WorkerHost(socket, on_release=lambda _: may_return.wait(), release_veto=True) as host:
            await host.login("alice", binding=Binding("t1", "udp", "198.51.100.7:1000"))
            cluster.processes["vpn-1"].send_signal(signal.SIGTERM)
            await cluster.wait_ended("vpn-1", 30)
            may_return.set()
        assert "skipped 1 release after it had released 0 sessions" in cluster.log("vpn-1")
        assert "may take only 0.2 s" in cluster.log("vpn-1")
