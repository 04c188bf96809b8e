"""An object that holds a right or a connection is its own copy, and cannot be pickled. A value is copied as a value."""

import copy
import pickle
from dataclasses import asdict, dataclass
from types import MappingProxyType

import pytest

from raftstore import (
    Binding,
    BlockingNode,
    BlockingSessionHandle,
    BlockingSessionHost,
    BlockingWorkerHost,
    ClusterConfig,
    Gateway,
    Node,
    OpId,
    Reason,
    Session,
    SessionHandle,
    SessionHost,
    SessionState,
    Table,
    WorkerHost,
)
from raftstore.client import Client, Placed
from raftstore.client.reading import CheckedAnswer
from raftstore.gateway import UserSpaceGate
from raftstore.members import ClusterMap, Member
from raftstore.routing import Placement
from raftstore.types import listed, seen_proofs, with_value
from tests.node.handles.rig import both_hosts, servers

CONFIG = ClusterConfig.from_dict({"cluster": "test", "node": [{"id": "vpn-1", "peer": "127.0.0.1:7400"}]})
BINDING = Binding("t1", "udp", "192.0.2.1:1")
SESSION = Session("alice", SessionState.ATTACHED, "vpn-1", 1, 2, BINDING, 0, 60_000)


@dataclass
class Holder:
    held: object


class OwnGateway(Gateway):
    carry = release = endpoints = None


def through_asdict(thing):
    return asdict(Holder(thing))["held"]


def through_pickle(thing):
    return pickle.loads(pickle.dumps(thing))


def stopped_worker(socket):
    host = BlockingWorkerHost(socket)
    host.stop()
    return host


COPIERS = [copy.copy, copy.deepcopy, through_asdict]
each_copy_of_a_value = pytest.mark.parametrize("copy_of", [copy.copy, copy.deepcopy, through_pickle])
UNIQUE = {
    "SessionHandle": lambda _: SessionHandle(SESSION, None, None),
    "BlockingSessionHandle": lambda _: BlockingSessionHandle(None, SESSION, None, None),
    "SessionHost": lambda _: SessionHost(Node(CONFIG, "vpn-1")),
    "BlockingSessionHost": lambda _: BlockingSessionHost(BlockingNode(CONFIG, "vpn-1")),
    "WorkerHost": WorkerHost,
    "BlockingWorkerHost": stopped_worker,
    "Node": lambda _: Node(CONFIG, "vpn-1"),
    "BlockingNode": lambda _: BlockingNode(CONFIG, "vpn-1"),
    "Client": lambda socket: Client(f"unix:{socket}"),
    "OwnGateway": lambda _: OwnGateway(Node(CONFIG, "vpn-1")),
    "UserSpaceGate": lambda _: UserSpaceGate(Node(CONFIG, "vpn-1")),
}
VALUES = {
    "Binding": BINDING,
    "Session": SESSION,
    "SessionState": SessionState.FROZEN,
    "Reason": Reason.NO_QUORUM,
    "OpId": OpId("vpn-1", 1, 2),
    "Placed": Placed(SESSION, "vpn-1"),
    "ClusterMap": ClusterMap(1, "0" * 32, 5, (Member("vpn-1", "127.0.0.1:7400"),), (("strategy", "shared"),)),
    "ClusterConfig": CONFIG,
    "empty Table": Table(),
    "Table": Table(3, MappingProxyType({"client/alice": b"entry"})),
    "answer of a Client": CheckedAnswer({"owns": True, "epoch": 1}, "vpn-1"),
}


@pytest.mark.parametrize("name", UNIQUE)
def test_a_copy_of_a_right_or_a_connection_is_the_object_itself(name, tmp_path):
    original = UNIQUE[name](tmp_path / "none.sock")
    assert [copy_of.__name__ for copy_of in COPIERS if copy_of(original) is not original] == []


@pytest.mark.parametrize("name", UNIQUE)
def test_a_right_or_a_connection_cannot_be_pickled(name, tmp_path):
    with pytest.raises(TypeError, match=f"cannot pickle a {name}, because"):
        pickle.dumps(UNIQUE[name](tmp_path / "none.sock"))


@both_hosts
async def test_no_copy_of_a_handle_outlives_a_reconnect(is_worker):
    async with servers(1, is_worker=is_worker) as [server]:
        handle = await server.login()
        copies = [copy_of(handle) for copy_of in COPIERS]
        assert all(copies)
        successor = await server.reconnect(counter=1)
        assert (any(copies), successor.is_live) == (False, True)


@pytest.mark.parametrize("kind", [Node, BlockingNode])
def test_a_view_of_a_node_is_another_object(kind):
    node = kind(CONFIG, "vpn-1")
    view = node.asked_by("alice")
    assert [getattr(one, "_node", one)._requests.asked_by for one in (node, view)] == [None, "alice"]


def test_a_view_keeps_the_slots_of_a_subclass():
    class SiteNode(Node):
        __slots__ = ("site",)

    node = SiteNode(CONFIG, "vpn-1")
    node.site = "office"
    assert node.asked_by("alice").site == "office"


@each_copy_of_a_value
@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
def test_a_copy_of_a_value_is_equal(copy_of, value):
    assert (type(copy_of(value)), copy_of(value)) == (type(value), value)


@each_copy_of_a_value
def test_a_copy_of_a_session_keeps_what_is_not_a_field(copy_of):
    read = copy_of(with_value(SESSION, b"key", 7))
    found = copy_of(listed(read, is_owner_lost=True))
    assert (read.value, seen_proofs(read), found.value, found.is_owner_lost) == (b"key", 7, b"key", True)


@each_copy_of_a_value
def test_a_copy_of_a_table_is_read_only(copy_of):
    with pytest.raises(TypeError):
        copy_of(VALUES["Table"]).entries["client/bob"] = b"entry"


@each_copy_of_a_value
def test_a_copy_of_a_placement_gives_the_same_advice(copy_of):
    assert copy_of(Placement({"vpn-1": 0, "vpn-2": 1})).preferred_node("alice") == "vpn-2"


@pytest.mark.parametrize("session", [with_value(SESSION, b"key", 7), listed(SESSION, is_owner_lost=False)], ids=type)
def test_asdict_rebuilds_a_session_from_its_fields(session):
    rebuilt = through_asdict(session)
    assert (rebuilt, rebuilt.value, seen_proofs(rebuilt)) == (SESSION, None, None)


def test_asdict_copies_the_answer_of_a_client():
    assert through_asdict(VALUES["answer of a Client"]) == {"owns": True, "epoch": 1}
