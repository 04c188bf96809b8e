"""A client of the example VPN that records everything it sends and receives, and three servers in this process."""

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from unittest.mock import Mock

from examples.session_vpn.arp import Arp
from examples.session_vpn.client import Client
from examples.session_vpn.keys import NodeKeys, User
from examples.session_vpn.ledger import Ledger
from examples.session_vpn.protocol import HELLO_NONCE_BYTES, Challenge, Hello, decode, sign
from examples.session_vpn.server import IDLE_S, Server, public_address
from examples.session_vpn.tun import Tun
from raftstore import SessionHost, local_cluster
from raftstore.testing.child import python_environment
from raftstore.testing.files import default_ids, free_ports
from raftstore.testing.waiting import until

ALICE, BOB, CAROL = (User(name, os.urandom(32)) for name in ("alice", "bob", "carol"))
KEYS = NodeKeys(os.urandom(32), {user.name: user for user in (ALICE, BOB, CAROL)})


def run(*words, cwd=None):
    command = [sys.executable, "-m", "examples.session_vpn", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, env=python_environment(), cwd=cwd)


def of_kind(messages, kind):
    return [message for message in messages if isinstance(message, kind)]


def last(messages, kind):
    return of_kind(messages, kind)[-1]


class EmbeddedServer(Server):
    """Keeps its node, so that a test can disturb it."""

    def __init__(self, node, ledger_path, idle_s, devices):
        self.tun, self.arp = (Mock(Tun), Mock(Arp)) if devices else (None, None)
        address = public_address(node.config, node.node_id)
        super().__init__(partial(SessionHost, node), address, KEYS, Ledger(ledger_path), self.tun, self.arp, idle_s)
        self.node = node
        self.ledger_path = ledger_path


class WatchedClient(Client):
    """Without `run`, it sends requests only when the test tells it to."""

    def __init__(self, user, nodes=()):
        self.sent, self.heard, self.echoes = [], [], []
        self.heard_channel = None
        super().__init__(user, nodes, self.echoes.append)

    def transmit(self, message, node):
        self.sent.append(message)
        super().transmit(message, node)

    def datagram_received(self, datagram, remote):
        self.heard.append(decode(datagram))
        super().datagram_received(datagram, remote)

    def on_data(self, data):
        super().on_data(data)
        self.heard_channel = self.channel

    @property
    def address(self):
        return f"127.0.0.1:{self._udp.get_extra_info('sockname')[1]}"

    async def challenge_from(self, node):
        """Fetch a challenge, and leave it unanswered."""
        hello = sign(Hello(self._user.name, os.urandom(HELLO_NONCE_BYTES)), self._user.key)
        self.transmit(hello, node)
        [challenge] = await until(
            lambda: [one for one in of_kind(self.heard, Challenge) if one.request_mac == hello.mac]
        )
        return challenge

    async def wait_echo(self, away_from=None):
        """Return the address of the node that echoes a new packet. One with a TUN device echoes only keepalives."""
        packet = b"" if self.inner_address else os.urandom(8)
        self.heard_channel = None

        def is_echoed():
            assert not self.end
            if self.node != away_from:
                self.send(packet)
            return packet in self.echoes if packet else self.heard_channel is self.channel

        await until(is_echoed, "an echo")
        return self.node

    async def arrive_at(self, node):
        """Ask this node until it serves. A request fails while the cluster takes over."""
        former = self.channel
        async with asyncio.timeout(60):
            while self.channel is former or self.node != node:
                self.ask(node)
                with contextlib.suppress(TimeoutError):
                    answer = until(lambda: not self.is_asking)
                    await asyncio.wait_for(answer, 3)
        await self.wait_echo()


@contextlib.asynccontextmanager
async def watched_client(nodes=(), user=ALICE):
    client = WatchedClient(user, nodes)
    await client.open_socket()
    with contextlib.closing(client):
        yield client


@contextlib.asynccontextmanager
async def three_servers(idle_s=IDLE_S, devices=False, **settings):
    """Yield the servers, and a client that has logged in at the first one. `devices` mocks --tun and --inner."""
    ports = zip(default_ids(3), free_ports(3), strict=True)
    tables = {node_id: {"public_address": f"127.0.0.1:{port}"} for node_id, port in ports}
    with contextlib.ExitStack() as stack:  # A server outlives its node, whose stop releases the handles.
        async with local_cluster(tables, **settings) as nodes:
            ledger_path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "ledger")
            servers = [EmbeddedServer(node, ledger_path, idle_s, devices) for node in nodes.values()]
            for server in servers:
                await server.listen()
                stack.callback(server.close)
            async with watched_client([server.address for server in servers]) as client:
                await client.arrive_at(servers[0].address)
                yield servers, client
