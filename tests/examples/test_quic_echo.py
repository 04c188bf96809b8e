"""The QUIC example in three node processes on loopback, driven by aioquic's own client."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass

import pytest

from examples.quic_echo.client import Client
from jepsen_like.cluster.cluster import Cluster
from jepsen_like.cluster.hosts import LoopbackHosts
from jepsen_like.scratch import scratch_directory
from raftstore.client import Client as Api
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.files import CONFIG_NAME, default_ids, write_cluster
from raftstore.testing.waiting import PATIENCE_S, until
from tests.support.effort import BUSY_TIMING, SMALL_STORAGE

pytestmark = [pytest.mark.real_clock, pytest.mark.skipif(not shutil.which("openssl"), reason="install openssl")]

NODES = default_ids(3)
NO_SERVICE = (ConnectionError, TimeoutError)
CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout quic.key -out quic.crt "
    "-subj /CN=localhost -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE"
)
# Far longer than any test waits, so a client that is served after a drain has not waited for this timeout.
SESSIONS = {"freeze_timeout_ms": 3_600_000}


def address_of(hosts, node):
    host, port = hosts.udp(node)
    return f"{host}:{port}"


@dataclass
class EchoProgram:
    takeover: str

    def write(self, directory, nodes, hosts):
        tables = {
            node: {"peer": hosts.peer(node), "bind": hosts.bind(node), "public_address": address_of(hosts, node)}
            for node in nodes
        }
        settings = {"takeover": self.takeover, "timing": BUSY_TIMING, "sessions": SESSIONS, "storage": SMALL_STORAGE}
        write_cluster(directory, tables, **settings)
        subprocess.run(CERTIFICATE.split(), cwd=directory, check=True, capture_output=True)
        (directory / "ticket.key").write_bytes(os.urandom(32))

    def command(self, directory, node, hosts):
        return [sys.executable, "-m", "examples.quic_echo.server", str(directory / CONFIG_NAME), node, str(directory)]


class EchoCluster(Cluster):
    """The links between the nodes pass through proxies, which can cut them."""

    def __init__(self, directory, takeover):
        super().__init__(EchoProgram(takeover), NODES, LoopbackHosts(NODES, 0), directory)
        self.certificate = str(directory / "quic.crt")
        self.links = contextlib.AsyncExitStack()

    def client(self, *tickets):
        client = Client(self.certificate)
        client.tickets.extend(tickets)
        return client

    async def dial(self, client, node):
        """Return a connection that stays open until the test ends."""
        return await self.links.enter_async_context(client.connect(address_of(self.hosts, node)))

    async def served(self, client, node):
        """Connect to this node until it echoes."""

        async def attempt():
            link = await self.dial(client, node)
            assert await link.echo(b"hello") == b"hello"
            return link

        return await until(attempt, f"an echo from {node}", poll_s=0.1, forgiven=NO_SERVICE)

    async def verdict(self, ticket, node):
        """Present this ticket once. Returns "SERVED" or the reason of the refusal, and the tickets issued in return."""
        client = self.client(ticket)
        try:
            await self.dial(client, node)
            said = "SERVED"
        except NO_SERVICE as refusal:
            said = str(refusal)
        return said, [new for new in client.tickets if new is not ticket]

    async def wait_refused(self, ticket, node, reason):
        async def is_refused():
            said, bought = await self.verdict(ticket, node)
            assert said != "SERVED" and not bought
            return said == reason

        await until(is_refused, f"{reason} from {node}", poll_s=0.1)

    async def restart(self, *nodes):
        for node in nodes:
            self.start(node)
        await self.wait_ready(NODES)


@contextlib.asynccontextmanager
async def three_nodes(takeover="manual"):
    with scratch_directory() as directory:
        cluster = EchoCluster(directory, takeover)
        try:
            cluster.write_files()
            await cluster.hosts.start(cluster.pids)
            for node in NODES:
                cluster.start(node)
            await cluster.begin()
            await cluster.wait_ready(NODES)
            async with cluster.links:
                yield cluster
            assert not [node for node in NODES if "Traceback" in cluster.log(node)]
        finally:
            await cluster.close()
            print(*map(cluster.log_end, NODES), sep="\n")


async def assert_not_served(link):
    with pytest.raises(NO_SERVICE):
        await link.echo(b"over the previous connection")


@pytest.mark.parametrize("takeover", ["manual", "auto"])
async def test_the_client_keeps_its_session_through_each_fault(takeover):
    async with three_nodes(takeover) as cluster:
        client = cluster.client()
        link = await cluster.served(client, "vpn-1")
        session_id, first_ticket = link.session_id, client.tickets[-1]

        async def resume_at(node):
            nonlocal link
            previous, link = link, await cluster.served(client, node)
            assert link.session_id == session_id
            return previous

        await assert_not_served(await resume_at("vpn-1"))

        cluster.kill("vpn-1")
        await resume_at("vpn-2")
        await cluster.restart("vpn-1")

        cluster.freeze("vpn-2")
        waiting_at_the_paused_node = asyncio.create_task(assert_not_served(await resume_at("vpn-3")))
        await asyncio.sleep(0.05)  # The packet should arrive before the node learns of the takeover.
        cluster.thaw("vpn-2")
        await waiting_at_the_paused_node
        await cluster.wait_ready(NODES)

        await cluster.isolate("vpn-3")
        await assert_not_served(await resume_at("vpn-1"))
        await cluster.isolate(None)
        await cluster.wait_ready(NODES)

        assert await cluster.stop("vpn-1") == 0  # SIGTERM drains it.
        await resume_at("vpn-2")
        await cluster.restart("vpn-1")

        cluster.kill(*NODES)
        await cluster.restart(*NODES)
        await resume_at("vpn-3")
        for node in NODES:
            await cluster.wait_refused(first_ticket, node, "REPLAY_DETECTED")


async def test_a_ticket_is_valid_once_across_the_cluster():
    async with three_nodes() as cluster:
        client = cluster.client()
        await cluster.served(client, "vpn-1")
        wins = 0
        async with asyncio.timeout(PATIENCE_S):
            while wins < 5:
                ticket = client.tickets.pop()
                verdicts = await asyncio.gather(*(cluster.verdict(ticket, node) for node in [*NODES, "vpn-1"]))
                winners = [bought for said, bought in verdicts if said == "SERVED"]
                assert len(winners) <= 1
                assert not any(bought for said, bought in verdicts if said != "SERVED")
                if winners:  # On a busy machine all four can time out.
                    wins += 1
                    client.tickets.extend(winners[0])
                    await cluster.wait_refused(ticket, NODES[wins % 3], "REPLAY_DETECTED")
                else:
                    await cluster.served(client, "vpn-1")


async def test_during_a_drain_the_client_is_served_at_a_node_that_did_not_get_its_session():
    async with three_nodes() as cluster:
        client = cluster.client()
        session_id = (await cluster.served(client, "vpn-1")).session_id
        async with Api(cluster.endpoint("vpn-1")) as api:
            await api.drain()
            target = (await api.get(session_id)).owner
        [third] = set(NODES) - {"vpn-1", target}
        for node in (third, target):
            assert (await cluster.served(client, node)).session_id == session_id


async def test_a_ticket_of_an_ended_life_is_refused_and_a_damaged_one_gets_a_new_session():
    async with three_nodes() as cluster:
        client = cluster.client()
        session_id = (await cluster.served(client, "vpn-1")).session_id
        ticket = client.tickets[-1]
        async with Api(cluster.endpoint("vpn-1")) as api:
            session = await api.get(session_id)
            session = await api.terminate(session_id, expected_version=session.state_version)
            await cluster.wait_refused(ticket, "vpn-2", "SESSION_TERMINATED")
            await api.create(session_id, expected_version=session.state_version, value=b"another life")
            await cluster.wait_refused(ticket, "vpn-2", "SESSION_TERMINATED")
        ticket.ticket = ticket.ticket[:-1]
        assert (await cluster.served(cluster.client(ticket), "vpn-3")).session_id != session_id


async def test_the_client_command_resumes_at_the_next_node():
    async with three_nodes() as cluster:
        addresses = [address_of(cluster.hosts, node) for node in NODES]
        command = [sys.executable, "-m", "examples.quic_echo.client", cluster.certificate, *addresses]
        log = cluster.log_path("client")
        cluster.processes["client"] = ChildProcess(command, log=log, env=python_environment())

        def echoes():
            return re.findall(r"(\S+) echoes line \d+ in session (\S+)\n", cluster.log("client"))

        await until(lambda: bool(echoes()), "the first echo")
        first, session_id = echoes()[-1]
        cluster.kill(NODES[addresses.index(first)])
        await until(lambda: echoes()[-1][0] != first, "an echo from another node")
        assert echoes()[-1][1] == session_id
