"""Every response about a session has `preferred_owner`: the node that should own it, regardless of who does now."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

from raftstore.client import Client
from raftstore.config import ClusterConfig
from raftstore.errors import InvalidArgument, Rejected
from raftstore.local import LocalNode, blocking_local_cluster
from raftstore.routing import Placement, mint
from raftstore.testing.files import free_ports
from raftstore.types import OpId, Reason, Session
from tests.support.effort import SMALL_STORAGE
from tests.support.fake_node import FakeNode
from tests.support.serving import serving

BINDING = {"transport_id": "t1", "proto": "udp", "remote": "198.51.100.7:51820"}
WEIGHTS = {"vpn-1": 1, "vpn-2": 0, "vpn-3": 5}


def id_for(node_id: str, placement: Placement) -> str:
    """A session id for which this node is preferred."""
    return next(name for name in (f"s-{i}" for i in range(1_000)) if placement.preferred_node(name) == node_id)


def config_in(directory: Path, weights: dict[str, int]) -> ClusterConfig:
    """A cluster on free loopback ports."""
    nodes = [
        {"id": name, "peer": f"127.0.0.1:{port}", "api": f"unix:{directory}/{name}.sock", "weight": weight}
        for (name, weight), port in zip(weights.items(), free_ports(len(weights)), strict=True)
    ]
    data = {"cluster": "test", "node": nodes, "storage": SMALL_STORAGE}
    return ClusterConfig.from_dict(data, base_dir=directory)


# ---- the HTTP API


async def test_every_session_is_shown_with_the_node_that_should_have_it(tmp_path: Path) -> None:
    """Operations, reads, explanations and outcomes name it inside the session, and nowhere else."""
    node = FakeNode("vpn-1")
    name = id_for("vpn-2", node.places)
    steps: list[tuple[str, dict[str, Any]]] = [
        ("create", {"binding": BINDING}),
        ("detach", {"expected_version": 1}),
        ("reattach", {"expected_version": 2, "binding": BINDING}),
        ("renew", {"expected_version": 3, "ttl_ms": 5000}),
        ("migrate", {"expected_version": 4, "to": "vpn-3"}),
        ("resume", {"expected_version": 5}),
        ("failover", {"expected_version": 6}),
        ("terminate", {"expected_version": 7}),
    ]
    async with serving(tmp_path, node) as served:
        for op, body in steps:
            status, reply = await served.call("POST", f"/v1/sessions/{name}/{op}", body)
            assert (status, reply["session"]["preferred_owner"]) == (200, "vpn-2"), op
        shown = node.sessions[name].as_dict() | {"preferred_owner": "vpn-2"}
        assert (await served.call("GET", f"/v1/sessions/{name}"))[1] == {"session": shown}
        explained = (await served.call("GET", f"/v1/sessions/{name}/explain"))[1]
        assert (explained["session"], "preferred_owner" in explained) == (shown, False)
        op_id = OpId("vpn-1", 0xA1, 7)
        node.outcomes[op_id] = {"outcome": "committed", "session": node.sessions[name].as_dict()}
        assert (await served.call("GET", f"/v1/ops/{op_id}"))[1]["session"] == shown
        node.outcomes[op_id] = {"outcome": "rejected", "reason": "SESSION_NOT_FOUND", "session": None}
        assert (await served.call("GET", f"/v1/ops/{op_id}"))[1]["session"] is None


async def test_each_session_in_a_list_has_its_own_preferred_owner(tmp_path: Path) -> None:
    """Sessions with the same owner can have different preferred owners."""
    node = FakeNode("vpn-1")
    async with serving(tmp_path, node) as served:
        for i in range(30):
            await served.call("POST", f"/v1/sessions/s{i}/create")
        listed = (await served.call("GET", "/v1/sessions"))[1]["sessions"]
        assert [s["preferred_owner"] for s in listed] == [node.places.preferred_node(s["session_id"]) for s in listed]
        assert {s["preferred_owner"] for s in listed} == {"vpn-1", "vpn-2", "vpn-3"}


async def test_the_client_asks_for_no_preferred_owner_that_it_would_drop(tmp_path: Path) -> None:
    node = FakeNode("vpn-1")
    asked: list[str] = []
    node.preferred_owner = asked.append  # type: ignore[assignment]
    async with serving(tmp_path, node), Client(f"unix:{node.config.node('vpn-1').api.path}") as client:
        session = await client.create("alice", value=b"v")
        assert [await client.get("alice")] == await client.list_sessions() == [session]
        assert not asked
        await client.look("alice")
        assert asked == ["alice"]


async def test_a_row_has_the_fields_of_a_session_in_their_order(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        shown = (await served.call("POST", "/v1/sessions/s/create", {"binding": BINDING, "value": "dg=="}))[1][
            "session"
        ]
        row = (await served.call("GET", "/v1/sessions/s", headers={"Prefer": "sessions=rows"}))[1]["session"]
    fields = [shown.get(name) for name in (*Session._fields, "value")]
    assert row == [list(field.values()) if isinstance(field, dict) else field for field in fields]


async def test_a_rejection_says_where_to_go(tmp_path: Path) -> None:
    """The preferred owner is inside the session if the response has one, and at the top level otherwise."""
    node = FakeNode("vpn-1")
    here, there = id_for("vpn-1", node.places), id_for("vpn-3", node.places)
    async with serving(tmp_path, node) as served:
        for name, preferred in ((here, "vpn-1"), (there, "vpn-3")):
            for method, path in (("GET", ""), ("POST", "/detach"), ("GET", "/explain")):
                body = {"expected_version": 1} if method == "POST" else None
                reply = (await served.call(method, f"/v1/sessions/{name}{path}", body))[1]
                assert (reply["session"], reply["preferred_owner"]) == (None, preferred)
            await served.call("POST", f"/v1/sessions/{name}/create")
            status, reply = await served.call("POST", f"/v1/sessions/{name}/create")
            assert (status, reply["session"]["preferred_owner"]) == (409, preferred)
            assert reply.keys() == {"outcome", "reason", "session", "owner"}


async def test_the_owner_and_detail_of_a_rejection_are_returned_beside_the_session(tmp_path: Path) -> None:
    """The response has `owner` and `detail` only if the node supplied them."""
    async with serving(tmp_path) as served:
        await served.call("POST", "/v1/sessions/s/create")
        session = served.node.sessions["s"]
        served.node.failure = Rejected(Reason.OWNERSHIP_CONFLICT, session, detail="ask vpn-1")
        reply = (await served.call("POST", "/v1/sessions/s/create"))[1]
        assert (reply["owner"], reply["detail"], reply["session"]["owner"]) == ("vpn-1", "ask vpn-1", "vpn-1")
        served.node.failure = Rejected(Reason.NODE_DRAINING)
        # This request is not about a session, so it gets no hint.
        reply = (await served.call("POST", "/v1/node/drain"))[1]
        assert reply == {"outcome": "rejected", "reason": "NODE_DRAINING", "session": None}


# ---- the node itself


def test_the_preferred_owner_follows_from_id_and_weights(tmp_path: Path) -> None:
    """Every node and `raftstore route` compute the same preferred owner from the id and the weights."""
    config = config_in(tmp_path, WEIGHTS)
    ids = [*(f"s-{i}" for i in range(300)), mint("vpn-1", lambda n: b"\7" * n), mint("vpn-2", lambda n: b"\7" * n)]
    for node in [LocalNode(config, name, insecure=True) for name in WEIGHTS]:
        found = [node.preferred_owner(name) for name in ids]
        assert found == [Placement(config.weights).preferred_node(name) for name in ids]
        assert set(found[:-2]) == {"vpn-1", "vpn-3"} and found.count("vpn-3") > 2 * found.count("vpn-1")
        assert found[-2:] == ["vpn-1", "vpn-2"], "minted ids name their node, whatever its weight"
        for wrong in ("", "a b", "é", "x" * 65):
            with pytest.raises(InvalidArgument, match="session_id"):
                node.preferred_owner(wrong)


def test_a_blocking_node_returns_the_same_preferred_owner() -> None:
    """`BlockingNode` gives the same answer from any thread."""
    with blocking_local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        assert node.preferred_owner("s") == "vpn-1"
        with pytest.raises(InvalidArgument):
            node.preferred_owner("a b")


async def test_a_session_is_created_anywhere_and_says_where_it_belongs(tmp_path: Path) -> None:
    """In a real cluster the creator owns the session, and every node names the same preferred owner."""
    config = config_in(tmp_path, dict.fromkeys(WEIGHTS, 1))
    name = id_for("vpn-2", Placement(config.weights))
    async with contextlib.AsyncExitStack() as running:
        nodes = [LocalNode(config, node_id, insecure=True, own_thread=False) for node_id in WEIGHTS]
        for node in nodes:
            running.push_async_callback(node.stop)
        await asyncio.gather(*(node.start() for node in nodes))
        clients = []
        for node in nodes:
            api = config.node(node.node_id).api
            clients.append(await running.enter_async_context(Client(f"unix:{api.path}")))
        # The session does not exist yet.
        assert [await client.preferred_owner(name) for client in clients] == ["vpn-2"] * 3
        made = await clients[0].op("create", name)
        assert (made.session.owner, made.preferred_owner) == ("vpn-1", "vpn-2")
        assert [await client.look(name) for client in clients] == [made] * 3
        with pytest.raises(Rejected) as refused:
            await clients[2].renew(name, expected_version=1, ttl_ms=1_000)
        assert (refused.value.reason, refused.value.session) == (Reason.OWNERSHIP_CONFLICT, made.session)
        assert refused.value.owner == "vpn-1", "the node to ask has one place, whatever the strategy"
        assert refused.value.preferred_owner == "vpn-2"
        assert [await client.preferred_owner(name) for client in clients] == ["vpn-2"] * 3


# ---- refusals


def test_a_rejection_reads_as_a_sentence() -> None:
    """The text is the reason, followed by the detail if there is one."""
    plain = Rejected(Reason.SESSION_EXISTS)
    assert (str(plain), plain.session, plain.owner, plain.detail) == ("SESSION_EXISTS", None, None, "")
    reply = Rejected(Reason.OWNERSHIP_CONFLICT, owner="n2", detail="session maps to n2")
    assert (str(reply), reply.owner) == ("OWNERSHIP_CONFLICT: session maps to n2", "n2")


def test_a_serialized_session_has_no_preferred_owner() -> None:
    """The preferred owner is computed from id and weights, so the session itself does not hold it."""
    assert "preferred_owner" not in Session._fields
