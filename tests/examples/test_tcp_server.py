"""The complete server of docs/embed/embed.md, and its variant for a pod."""

import asyncio
import importlib
import signal
import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from examples import tcp_server
from raftstore import Binding, Node, local_cluster
from raftstore.local import LocalProcesses
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.files import CONFIG_NAME, free_ports
from raftstore.testing.waiting import PATIENCE_S, until
from tests.support.effort import BUSY_TIMING

NODE_IDS = ("vpn-1", "vpn-2", "vpn-3")


class Connection:
    def __init__(self, reader, writer):
        self._reader = reader
        self._writer = writer

    async def hear(self):
        """Return the next line, which is empty once the server has hung up."""
        return (await asyncio.wait_for(self._reader.readline(), PATIENCE_S)).decode().strip()

    async def ask(self, line):
        self._writer.write(f"{line}\n".encode())
        return await self.hear()

    async def last_words(self):
        return (await asyncio.wait_for(self._reader.read(), PATIENCE_S)).decode().splitlines()


async def connect(stack, address):
    host, _, port = str(address).rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    stack.callback(writer.close)
    return Connection(reader, writer)


class Site:
    """Three servers. The client `first` has sent one line to vpn-1."""

    def __init__(self, stack, nodes):
        self.nodes = nodes
        self.hosts = {node_id: tcp_server.new_host(node) for node_id, node in nodes.items()}
        self.addresses = {node_id: node.config.node(node_id).public_address for node_id, node in nodes.items()}
        self.connect = partial(connect, stack)

    async def log_in(self):
        self.first = await self.connect(self.addresses["vpn-1"])
        self.credentials = await self.first.ask("login")
        self.session_id = self.credentials.split()[0]
        assert await self.first.ask("a") == "1 a"

    async def continue_at(self, address):
        return await (await self.connect(address)).ask(f"{self.credentials} 1\nagain")


def with_public_addresses(node_ids):
    ports = zip(node_ids, free_ports(len(node_ids)), strict=True)
    return {node_id: {"public_address": f"127.0.0.1:{port}"} for node_id, port in ports}


@asynccontextmanager
async def serving():
    async with local_cluster(with_public_addresses(NODE_IDS)) as nodes, AsyncExitStack() as stack:
        site = Site(stack, nodes)
        for node_id, host in site.hosts.items():
            server = await asyncio.start_server(partial(tcp_server.serve, host), *site.addresses[node_id])
            stack.callback(server.close)
        await site.log_in()
        yield site


@pytest.mark.parametrize("begin", [Node.drain, partial(Node.stop, drain=True)], ids=["drain", "stop"])
async def test_a_client_is_served_until_it_follows_its_notice(begin):
    async with serving() as site:
        leaving = asyncio.create_task(begin(site.nodes["vpn-1"]))
        *words, address = (await site.first.hear()).split()
        assert words == ["leave", "DRAIN"]
        assert address in (str(site.addresses["vpn-2"]), str(site.addresses["vpn-3"]))
        assert await site.first.ask("b") == "2 b"
        assert await site.continue_at(address) == "3 again"
        await leaving


async def test_a_client_that_stays_hears_where_its_session_has_gone():
    async with serving() as site:
        await site.nodes["vpn-1"].drain()
        address = site.addresses[(await site.hosts["vpn-2"].get(site.session_id)).owner]
        assert await site.first.last_words() == [f"leave DRAIN {address}", f"bye MOVED {address}"]
        assert await site.continue_at(address) == "2 again"


@pytest.mark.parametrize("node_id", ["vpn-1", "vpn-2"])
async def test_a_reconnect_displaces_a_silent_device(node_id):
    async with serving() as site:
        assert await site.continue_at(site.addresses[node_id]) == "2 again"
        assert await site.first.last_words() == ["bye DISPLACED"]


async def test_a_login_elsewhere_displaces_a_device():
    async with serving() as site:
        await site.hosts["vpn-2"].login(site.session_id, binding=Binding("other", "tcp", "198.51.100.7:1"))
        assert await site.first.last_words() == ["bye DISPLACED"]


async def test_a_server_that_is_cut_off_says_so():
    async with serving() as site:
        await site.nodes.partition("vpn-1")
        assert await site.first.last_words() == ["bye LEASE_LAPSED"]


async def test_a_client_hears_that_its_session_has_ended():
    async with serving() as site:
        await site.hosts["vpn-2"].end(site.session_id)
        assert await site.continue_at(site.addresses["vpn-2"]) == "bye SESSION_TERMINATED"


async def test_a_server_that_is_cut_off_tells_a_new_client_why_it_refuses():
    async with serving() as site:
        await site.nodes.partition("vpn-1")
        await site.first.last_words()
        client = await site.connect(site.addresses["vpn-1"])
        assert await client.ask("login") == "bye NO_QUORUM"


@pytest.mark.parametrize("line", ["hello", "ID SECRET", "ID SECRET one"])
async def test_the_log_says_what_a_first_line_must_be(line, capsys):
    async with serving() as site:
        assert await (await site.connect(site.addresses["vpn-2"])).ask(line) == ""
    assert "ID SECRET COUNTER" in capsys.readouterr().err


async def test_a_pod_gives_notice_on_sigterm(monkeypatch):
    """Its nodes have no public address, because clients come through a Service."""
    monkeypatch.syspath_prepend(Path(tcp_server.__file__).parent)
    pod_server = importlib.import_module("pod_server")
    [port] = free_ports(1)
    handlers = {}
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", handlers.__setitem__)
    monkeypatch.setattr(asyncio, "start_server", partial(asyncio.start_server, host="127.0.0.1"))
    monkeypatch.setattr(pod_server, "PORT", port)
    async with local_cluster(3) as nodes, AsyncExitStack() as stack:
        started = asyncio.Event()

        async def start(wait_ms):
            started.set()

        monkeypatch.setattr(nodes["vpn-1"], "start", start)
        monkeypatch.setattr(pod_server, "Node", lambda *_, **__: nodes["vpn-1"])
        monkeypatch.setattr(pod_server.ClusterConfig, "load", str)
        pod = asyncio.create_task(pod_server.main(CONFIG_NAME, "vpn-1"))
        await started.wait()
        client = await connect(stack, f"127.0.0.1:{port}")
        await client.ask("login")

        handlers[signal.SIGTERM]()
        assert await client.hear() == "leave DRAIN anywhere"
        assert await client.ask("a") == "1 a"
        await pod
        assert await client.last_words() == ["bye MOVED anywhere"]


@pytest.fixture
def cluster():
    cluster = LocalProcesses(with_public_addresses(["vpn-1"]), timing=BUSY_TIMING)
    yield cluster
    cluster.close()


@pytest.mark.real_clock
async def test_a_client_continues_from_the_last_value_and_sigterm_stops_the_server(cluster):
    command = [sys.executable, tcp_server.__file__, str(cluster.directory / CONFIG_NAME), "vpn-1"]
    with ExitStack() as stack:
        cluster.processes["vpn-1"] = server = ChildProcess(command, env=python_environment())
        await cluster.bootstrap()
        await cluster.wait_ready("vpn-1")

        address = cluster.config.node("vpn-1").public_address
        first, impostor, second, replay = [await connect(stack, address) for _ in range(4)]
        credentials = await first.ask("login")
        assert await first.ask("a") == "1 a"
        assert await impostor.ask(f"{credentials}0 1\nwrong secret") == ""
        assert await second.ask(f"{credentials} 1\nb") == "2 b"
        assert await first.last_words() == ["bye DISPLACED"]
        assert await replay.ask(f"{credentials} 1\nreplay") == ""
        assert await second.ask("c") == "3 c"

        server.terminate()
        assert await second.last_words() == ["bye NODE_STOPPING"]
        await until(lambda: not server.is_running)
        assert server.returncode == 0


@pytest.mark.real_clock
async def test_the_server_exits_when_its_node_fails(cluster, monkeypatch):
    async def wait_failed(_node):
        return "the disk has failed"

    monkeypatch.setattr(Node, "wait_failed", wait_failed)
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", lambda *_: None)
    with pytest.raises(SystemExit, match="the disk has failed"):
        await tcp_server.main(str(cluster.directory / CONFIG_NAME), "vpn-1")
