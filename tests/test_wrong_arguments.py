"""An invalid argument is refused with the cause and a valid suggestion."""

import re
import time

import pytest

from raftstore import BlockingNode, BlockingSessionHost, ClusterConfig, InvalidArgument, Node, SessionHost
from raftstore.client import Client
from raftstore.gateway import Gateway, UserSpaceGate
from raftstore.protocol import ops
from raftstore.system.wording import counted
from raftstore.wireguard.gateway import WireguardGateway

BINDING = ("t1", "udp", "h:1")
CONFIG = ClusterConfig.from_dict({"cluster": "test", "node": [{"id": "vpn-1", "peer": "127.0.0.1:7400"}]})


class OwnGateway(Gateway):
    carry = release = endpoints = None


@pytest.mark.parametrize(
    ("given", "offered"), [("José", "Jose"), ("Alice Smith", "Alice_Smith"), ("李", "%E6%9D%8E"), ("a\udcff", "a?")]
)
def test_an_ascii_id_is_suggested(given, offered):
    with pytest.raises(InvalidArgument, match=re.escape(f"such as '{offered}'")):
        ops.SESSION_ID.validate(given)
    ops.SESSION_ID.validate(offered)


@pytest.mark.parametrize("given", ["", " ", "x" * 65, "李" * 30, None])
def test_no_id_is_suggested_that_would_be_refused(given):
    with pytest.raises(InvalidArgument, match=r"without spaces$"):
        ops.SESSION_ID.validate(given)


@pytest.mark.parametrize("nonce", [time.time_ns(), time.time()], ids=["time_ns", "time"])
def test_a_clock_fits_into_a_nonce_in_microseconds(nonce):
    for op, before in ((ops.attach, ("s", BINDING)), (ops.reattach, ("s", 1, BINDING))):
        with pytest.raises(InvalidArgument, match=re.escape("time.time_ns() // 1000")):
            op.validate((*before, nonce))
        op.validate((*before, time.time_ns() // 1000))


async def test_a_table_value_that_is_not_bytes_is_reported_with_its_type():
    problem = "the value of 'client/alice' has the type str, but must be bytes or None"
    with pytest.raises(InvalidArgument, match=problem):
        ops.change_table.validate((0, [("bob", None), ("client/alice", "10.0.0.7")]))
    with pytest.raises(InvalidArgument, match=problem):
        await Client("unix:unused.sock").change_table(0, {"client/alice": "10.0.0.7"})


@pytest.mark.parametrize("kind", [Node, BlockingNode])
def test_a_node_that_is_given_a_path_points_to_load(kind):
    with pytest.raises(InvalidArgument, match=r"config: must be a ClusterConfig, not str.*ClusterConfig\.load"):
        kind("cluster.conf", "vpn-1")


@pytest.mark.parametrize(
    "create", [SessionHost, BlockingSessionHost, OwnGateway, UserSpaceGate, lambda node: WireguardGateway(node, None)]
)
def test_an_id_in_place_of_a_node_is_reported_with_its_type(create):
    """A loop over the result of `local_cluster` yields ids."""
    with pytest.raises(InvalidArgument, match=r"node: must be a (Blocking)?Node, not str$"):
        create("vpn-1")


@pytest.mark.parametrize(
    ("host", "node", "advice"),
    [(SessionHost, BlockingNode, "needs a BlockingSessionHost"), (BlockingSessionHost, Node, "needs a SessionHost")],
)
def test_the_other_kind_of_node_points_to_its_host(host, node, advice):
    with pytest.raises(InvalidArgument, match=advice):
        host(node(CONFIG, "vpn-1"))


def test_one_is_singular():
    assert [counted(count, "session") for count in range(3)] == ["0 sessions", "1 session", "2 sessions"]
    assert [counted(count, "entry is", "entries are") for count in (1, 2)] == ["1 entry is", "2 entries are"]
