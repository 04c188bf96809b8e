"""The places where a node waits for another machine. All run with the default limits, on the virtual clock."""

import asyncio
import socket
from contextlib import AsyncExitStack, contextmanager
from functools import partial

import pytest

from raftstore import Binding, Node, OutcomeUnknown, Rejected, Unavailable, local_cluster
from raftstore.errors import ChangeUnknown
from raftstore.protocol.codec import FrameType
from raftstore.testing.files import free_ports, node_tables, write_cluster
from raftstore.testing.waiting import until
from raftstore.transport import counters
from raftstore.transport.connection import Connection
from raftstore.transport.interfaces import Endpoint, LinkLimits
from raftstore.wireguard.resolver import BackgroundResolver
from tests.support.links import Pki, Stranger, hung_process, linked, make, running
from tests.waits.outages import NameServer

LIMITS = LinkLimits(dial_delay_ms=3_600_000)  # Only the node "a" dials.
ONE_SILENT_S = 5  # a lookup, if the first name server is silent
TWO_SILENT_S = 10
NEVER_S = 100_000
BINDING = Binding("t", "udp", "198.51.100.7:1")

soon = partial(until, within_s=10, poll_s=0.1)
eventually = partial(until, within_s=60, poll_s=0.1)


def peers(directory, names):
    pki = Pki(directory)
    return [make(pki, name, "ab", limits=LIMITS) for name in names]


def name_of(peer):
    return Endpoint(f"{peer.node_id}.test", peer.bound.port)


def is_refused(peer):
    return any(kind == "duplicate" for kind, _, _ in peer.handler.events)


def link_log(monkeypatch):
    """Return a list that collects the notices of all links."""
    lines = []
    monkeypatch.setattr(counters.log, "log", lambda _level, text, *values: lines.append(text % values))
    return lines


# --- name servers


async def slow_lookup_of_a_peer(tmp_path, monkeypatch):
    a, b = peers(tmp_path, "ab")
    lines = link_log(monkeypatch)
    with NameServer(monkeypatch, 20):
        async with running(a), running(b):
            a.locate("b", name_of(b))
            await eventually(a.links.connected)
            assert lines and all("the name server did not answer" in line for line in lines)


async def failed_lookup_of_a_known_peer(tmp_path, monkeypatch, *, delay_s):
    a, b = peers(tmp_path, "ab")
    lines = link_log(monkeypatch)
    with NameServer(monkeypatch, 0) as names:
        async with running(a), running(b):
            a.locate("b", name_of(b))
            await linked(a, b)
            names.delay_s = delay_s
            names.error = socket.EAI_AGAIN
            a.links.greet_again()
            await soon(lambda: len(a.handler.ups()) == 2)
            assert any("last known address" in line and "name servers" in line for line in lines)


async def slow_lookup_of_a_moved_peer(tmp_path, monkeypatch):
    a, b = peers(tmp_path, "ab")
    with NameServer(monkeypatch, 0) as names:
        names.address = "127.0.0.2"
        async with running(a), running(b):
            a.locate("b", name_of(b))
            await asyncio.sleep(1)
            names.delay_s = ONE_SILENT_S
            names.address = "127.0.0.1"
            await soon(a.links.connected)


async def slow_lookups_in_a_whole_cluster(tmp_path, monkeypatch):
    """Each node resolves its own name to listen, and those of the others to dial and to probe."""
    tables = {f"vpn-{n}": {"peer": f"vpn-{n}.test:{port}"} for n, port in enumerate(free_ports(3), 1)}
    config = write_cluster(tmp_path, node_tables(tables))
    nodes = [Node(config, node_id) for node_id in tables]
    with NameServer(monkeypatch, ONE_SILENT_S):
        async with AsyncExitStack() as stack:
            for node in nodes:
                stack.push_async_callback(node.stop)
            await asyncio.gather(*(node.start(wait_ms=None) for node in nodes))
            await eventually(lambda: all(len(node._runtime.links.connected()) == 2 for node in nodes))
            await nodes[0].bootstrap()
            await nodes[0].wait_ready(10_000)
            assert await nodes[0].create("alice")


async def slow_lookup_for_a_probe(tmp_path, monkeypatch):
    original, judge, copy = peers(tmp_path, "aba")
    with NameServer(monkeypatch, TWO_SILENT_S):
        async with running(original), running(judge), running(copy):
            judge.locate("a", name_of(original))
            copy.locate("b", name_of(judge))
            original.locate("b", judge.bound)
            await eventually(lambda: is_refused(copy) and judge.links.connected())
            assert not copy.handler.ups()


async def failed_lookup_for_a_probe(tmp_path, monkeypatch):
    """The member may have moved, so the process at its last known address keeps nobody out."""
    previous, judge, moved = peers(tmp_path, "aba")
    with NameServer(monkeypatch, 0) as names:
        async with running(previous), running(judge), running(moved):
            judge.locate("a", name_of(previous))
            previous.locate("b", judge.bound)
            await linked(previous, judge)
            names.delay_s = NEVER_S
            moved.locate("b", judge.bound)
            await eventually(lambda: moved.handler.ups() or is_refused(moved))
            assert not is_refused(moved)


async def lookups_of_a_gateway(tmp_path, monkeypatch):
    resolver = BackgroundResolver()
    site = Endpoint("site.test", 51820)
    with NameServer(monkeypatch, TWO_SILENT_S) as names:
        await asyncio.wait_for(resolver.wait_for([site]), 3)
        found = await eventually(lambda: resolver.addresses(site))
        names.error = socket.EAI_AGAIN
        await eventually(lambda: resolver.addresses(site) == found and resolver.problem(site))


# --- links


async def dial_without_tls_answer(tmp_path, monkeypatch):
    (a,) = peers(tmp_path, "a")
    lines = link_log(monkeypatch)
    with hung_process() as silent:
        async with running(a):
            a.locate("b", silent)
            await soon(lambda: a.links.counters["DIAL_FAILED"] >= 2)
            assert f"cannot reach {silent}" in lines[-1]


async def dial_without_hello(tmp_path, monkeypatch):
    a, b = peers(tmp_path, "ab")
    monkeypatch.setattr(b.links, "hello_received", lambda connection, _: connection.end_greeting())
    async with running(a, b):
        await soon(lambda: a.links.counters["HANDSHAKE_TIMEOUT"] >= 2)
        assert not a.handler.ups()


async def silent_callers(tmp_path, monkeypatch):
    """They go silent before TLS, before the hello, and on an open link."""
    pki = Pki(tmp_path)
    b = make(pki, "b", "ab", limits=LIMITS)
    async with running(b):
        callers = [await Stranger.connect(b.bound, files) for files in (None, pki.node("a"), pki.node("a"))]
        callers[-1].hello("a")
        for caller in callers:
            await caller.ended()
            await caller.close()
        await soon(lambda: b.links.counters["HANDSHAKE_TIMEOUT"] == 2)
        assert b.handler.downs() == ["IDLE_PEER"]


async def probe_of_a_silent_address(tmp_path, monkeypatch):
    successor, judge = peers(tmp_path, "ab")
    with hung_process() as silent:
        async with running(successor), running(judge):
            judge.locate("a", silent)
            successor.locate("b", judge.bound)
            await soon(successor.links.connected)


# --- calls that need other nodes


@contextmanager
def silent(*nodes):
    """Drop all messages of these nodes. Their pings go on, so no closed link ends a wait for them."""
    node_ids = {node.node_id for node in nodes}
    send = Connection.send

    def send_only_pings(connection, payload, frame_type=FrameType.MESSAGE):
        is_dropped = frame_type == FrameType.MESSAGE and connection._owner.node_id in node_ids
        return is_dropped or send(connection, payload, frame_type)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "send", send_only_pings)
        yield


def leader_first(nodes):
    return sorted(nodes.values(), key=lambda node: node.status()["role"] != "leader")


async def fails(call, error, within_s=15):
    with pytest.raises(error):
        await asyncio.wait_for(call, within_s)


async def calls_without_a_majority(tmp_path, monkeypatch):
    async with local_cluster(3) as nodes:
        leader, node, third = leader_first(nodes)
        await node.create("alice", binding=BINDING)
        wanted = node.cluster_map().without_member(third.node_id)
        with silent(leader, third):
            await asyncio.gather(
                fails(node.create("bob"), OutcomeUnknown),
                fails(node.get("alice"), Unavailable),
                fails(node.change_map(wanted), ChangeUnknown),
                fails(node.failover_all(third.node_id), Rejected),
            )
            await fails(node.wait_ready(1_000), Unavailable)
            assert not node.owns("alice")


async def stop_without_a_majority(tmp_path, monkeypatch):
    async with local_cluster(3) as nodes:
        leader, *others = leader_first(nodes)
        await leader.create("alice", binding=BINDING)
        with silent(*others):
            await asyncio.wait_for(leader.stop(), 10)
            assert not leader.owns("alice")


async def calls_that_need_one_silent_node(tmp_path, monkeypatch):
    async with local_cluster(3) as nodes:
        leader, owner, _ = leader_first(nodes)
        await owner.create("alice", binding=BINDING)
        with silent(owner):
            await fails(
                leader.attach("alice", binding=BINDING, timeout_ms=500, create=True), (OutcomeUnknown, Rejected)
            )
            await fails(leader.transfer_leadership(owner.node_id), Unavailable)
            assert not leader.owns("alice")


async def bootstrap_with_a_silent_node(tmp_path, monkeypatch):
    with hung_process() as address:
        tables = {"vpn-1": {}, "vpn-2": {"peer": str(address), "role": "learner"}}
        node = Node(write_cluster(tmp_path, node_tables(tables)), "vpn-1")
        await node.start(wait_ms=None)
        try:
            with pytest.raises(Unavailable, match="vpn-2"):
                await asyncio.wait_for(node.bootstrap(), 15)
        finally:
            await node.stop()


WAITS = {
    "node: a peer's name, slow": slow_lookup_of_a_peer,
    "node: a known peer's name, failing": partial(failed_lookup_of_a_known_peer, delay_s=0),
    "node: a known peer's name, silent": partial(failed_lookup_of_a_known_peer, delay_s=NEVER_S),
    "node: a moved peer's name, slow": slow_lookup_of_a_moved_peer,
    "node: its own and all other names, slow": slow_lookups_in_a_whole_cluster,
    "node: the name for a probe, slow": slow_lookup_for_a_probe,
    "node: the name for a probe, silent": failed_lookup_for_a_probe,
    "node: a gateway's names, slow and failing": lookups_of_a_gateway,
    "node: the TLS handshake of a dial": dial_without_tls_answer,
    "node: the hello of a dial": dial_without_hello,
    "node: an accepted connection and an open link": silent_callers,
    "node: the answer to a probe": probe_of_a_silent_address,
    "node: a write, a read, a map change, a failover and the lease": calls_without_a_majority,
    "node: a stop": stop_without_a_majority,
    "node: a hand-over of a session or of leadership": calls_that_need_one_silent_node,
    "node: the bootstrap": bootstrap_with_a_silent_node,
}
