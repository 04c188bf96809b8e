"""A slow name server and a link that goes silent, for the waits of commands and clients. All stays on this machine."""

import asyncio
import socket
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from raftstore.config import Address, ApiEndpoint
from raftstore.manage import Cluster
from raftstore.system.lookups import host_name
from raftstore.system.threads import in_thread
from raftstore.testing.files import free_ports, write_cluster
from raftstore.transport.certs import OPERATOR, Issued, issue_client
from raftstore.transport.tls import TlsContexts, TlsFiles
from tests.support.fake_cluster import cli
from tests.support.fake_node import FakeNode
from tests.support.serving import Api

SLOW_S = 11  # as with two silent name servers out of three
NEVER_S = 100_000


class NameServer:
    """Gives every name under .test the same address, after a delay."""

    def __init__(self, monkeypatch, delay_s):
        self.delay_s = delay_s
        self.address = "127.0.0.1"
        self.error = None
        self._over = threading.Event()
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._answer)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._over.set()
        host_name.cache_clear()

    def _answer(self, host, port, *_, **__):
        if host.endswith(".test"):
            self._over.wait(self.delay_s)
            if self.error is not None:
                raise socket.gaierror(self.error, "no luck")
            host = self.address
        return self._real(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)


class Link:
    """Forwards connections to a Unix socket. When it is cut, it drops all bytes and closes nothing."""

    def __init__(self, target):
        self.path = target.with_name("link.sock")
        self.endpoint = f"unix:{self.path}"
        self.pause_s = 0  # after each read
        self.read_bytes = 65_536
        self._target = target
        self._is_up = True
        self._writers = []
        self._lost = set()
        self._tasks = []

    async def __aenter__(self):
        self._server = await asyncio.start_unix_server(self._accept, self.path)
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for task in self._tasks:
            task.cancel()
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def lose_connections(self):
        """Silence only the open connections, as a reboot or a NAT does."""
        self._lost.update(self._writers)

    def cut(self):
        self._is_up = False

    async def _accept(self, from_caller, to_caller):
        self._writers.append(to_caller)
        if self._is_up:
            from_node, to_node = await asyncio.open_unix_connection(self._target)
            self._writers.append(to_node)
            self._tasks.append(asyncio.create_task(self._forward(from_caller, to_node)))
            self._tasks.append(asyncio.create_task(self._forward(from_node, to_caller)))

    async def _forward(self, reader, writer):
        with suppress(ConnectionError):
            while True:
                data = await reader.read(self.read_bytes)
                if not self._is_up or writer in self._lost:
                    return
                if not data:
                    break
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(self.pause_s)
        writer.close()


def named_cluster(directory, **settings):
    """Return a cluster whose nodes have host names. None of them runs."""
    ports = iter(free_ports(6))
    nodes = {
        name: {"peer": f"{name}.test:{next(ports)}", "api": f"tcp:{name}.test:{next(ports)}"}
        for name in ("vpn-1", "vpn-2", "vpn-3")
    }
    config = write_cluster(directory, nodes, cluster="test", **settings)
    ca = Issued.read(config.ca_path, directory / "ca.key")
    issue_client(ca, config.cluster, OPERATOR, OPERATOR).write(directory / "operator.pem", directory / "operator.key")
    return Cluster(directory / "cluster.conf")


@asynccontextmanager
async def answering(cluster):
    """Serve a fake node at each API of the cluster, and yield the first node."""
    config = cluster.config
    fakes = [FakeNode(node.id) for node in config.nodes]
    async with AsyncExitStack() as stack:
        for node, fake in zip(config.nodes, fakes, strict=True):
            tls = TlsContexts(TlsFiles(config.ca_path, node.cert, node.key), config.cluster, node.id)
            endpoint = ApiEndpoint("tcp", None, Address("127.0.0.1", node.api.address.port))
            await stack.enter_async_context(Api(fake, endpoint, tls))
        yield fakes[0]


def silent_at(address, host="127.0.0.1"):
    """Return a socket at this port, whose connections the kernel accepts and nobody reads."""
    return socket.create_server((host, address.port))


async def run(config_path, command):
    """Run a command of `raftstore` while the test's event loop goes on."""
    return await in_thread("command", lambda: cli(*command.split(), "--config", str(config_path)))
