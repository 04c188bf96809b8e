"""The complete server of docs/embed/embed.md, on a cluster of one node."""

import asyncio
import sys
from contextlib import ExitStack

import pytest

from examples import tcp_server
from raftstore import Node
from raftstore.local import LocalProcesses
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.files import CONFIG_NAME, free_ports
from raftstore.testing.waiting import PATIENCE_S, until
from tests.support.effort import BUSY_TIMING

pytestmark = pytest.mark.real_clock


@pytest.fixture
def cluster():
    cluster = LocalProcesses({"vpn-1": {"public_address": f"127.0.0.1:{free_ports(1)[0]}"}}, timing=BUSY_TIMING)
    yield cluster
    cluster.close()


async def test_a_client_continues_from_the_last_value_and_sigterm_stops_the_server(cluster):
    async def connect(request):
        reader, writer = await asyncio.open_connection(*cluster.config.node("vpn-1").public_address)
        stack.callback(writer.close)

        async def ask(line):
            writer.write(f"{line}\n".encode())
            return (await asyncio.wait_for(reader.readline(), PATIENCE_S)).decode().strip()

        return ask, await ask(request)

    command = [sys.executable, tcp_server.__file__, str(cluster.directory / CONFIG_NAME), "vpn-1"]
    with ExitStack() as stack:
        cluster.processes["vpn-1"] = server = ChildProcess(command, env=python_environment())
        await cluster.bootstrap()
        await cluster.wait_ready("vpn-1")

        first, credentials = await connect("login")
        assert await first("a") == "1 a"
        assert (await connect(f"{credentials}0 1\nwrong secret"))[1] == ""
        second, answer = await connect(f"{credentials} 1\nb")
        assert answer == "2 b"
        assert await first("stale") == ""
        assert (await connect(f"{credentials} 1\nreplay"))[1] == ""
        assert await second("c") == "3 c"

        server.terminate()
        await until(lambda: not server.is_running)
        assert server.returncode == 0


async def test_the_server_exits_when_its_node_fails(cluster, monkeypatch):
    async def wait_failed(_node):
        return "the disk has failed"

    monkeypatch.setattr(Node, "wait_failed", wait_failed)
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", lambda *_: None)
    with pytest.raises(SystemExit, match="the disk has failed"):
        await tcp_server.main(str(cluster.directory / CONFIG_NAME), "vpn-1")
