"""A program's annotations are never evaluated. They may name what only a type checker imports, or have an effect."""

import re
import warnings
from dataclasses import dataclass
from functools import partial, partialmethod, wraps
from typing import TYPE_CHECKING
from unittest import mock

import pytest

from jepsen_like.check.subject import make_subject
from jepsen_like.check.user_code import WrongName
from raftstore import (
    BlockingNode,
    BlockingSessionHost,
    BlockingWorkerHost,
    ClusterConfig,
    Gateway,
    Node,
    SessionHost,
    WorkerHost,
    local_cluster,
)
from raftstore.gateway import UserSpaceGate
from raftstore.testing.waiting import until
from tests.node.handles.rig import both_hosts, servers

if TYPE_CHECKING:
    from raftstore import SessionHandle

CONFIG = ClusterConfig.from_dict({"cluster": "test", "node": [{"id": "vpn-1", "peer": "127.0.0.1:7400"}]})

evaluations = []


def noticed():
    """Stand in an annotation. It raises, so that Python does not cache the result for the next test."""
    evaluations.append("an annotation was evaluated")
    raise NameError("only a type checker knows this")


@pytest.fixture(autouse=True)
def nothing_is_evaluated():
    evaluations.clear()
    yield
    assert evaluations == []


def function(handle: noticed()) -> SessionHandle: ...
async def coroutine_function(handle: noticed()) -> SessionHandle: ...
def takes_two(database: noticed(), handle: SessionHandle): ...
def takes_three(node_id: noticed(), client: SessionHandle, directory): ...


def decorated(inner):
    @wraps(inner)
    def call(*arguments: noticed()):
        return inner(*arguments)

    return call


class Server:
    database: noticed()

    def __call__(self, handle: noticed()): ...
    def method(self, handle: noticed()): ...
    def with_reason(self, reason: noticed(), handle): ...
    @classmethod
    def of_class(cls, handle: noticed()): ...

    prepared = partialmethod(with_reason, "MOVED")


class Connection:
    def __init__(self, handle: noticed()): ...


class OnlyNew:
    def __new__(cls, handle: noticed()): ...


class StaticCall:
    @staticmethod
    def __call__(handle: noticed()): ...


@dataclass
class Record:
    handle: SessionHandle


class OwnGateway(Gateway):
    carried: noticed()

    def __init__(self, node: noticed()):
        super().__init__(node, gate=UserSpaceGate(node))
        self.carried = {}

    async def carry(self, session: noticed(), entry):
        self.carried[session.session_id] = None

    async def release(self, session_id: noticed()):
        self.carried.pop(session_id, None)

    async def endpoints(self) -> noticed():
        return dict(self.carried)


CALLBACKS = {
    "function": function,
    "async def": coroutine_function,
    "partial": partial(takes_two, "database"),
    "partial of an object": partial(Server()),
    "decorated": decorated(function),
    "callable object": Server(),
    "static __call__": StaticCall(),
    "method": Server().method,
    "class method": Server.of_class,
    "partialmethod": Server().prepared,
    "class": Connection,
    "class with __new__": OnlyNew,
    "dataclass": Record,
    "mock": mock.Mock(wraps=function),
    "mock with a spec": mock.Mock(spec=Server().method),
}
REGISTRATIONS = {
    "Node": lambda _, callback: Node(CONFIG, "vpn-1").on_release(callback),
    "BlockingNode": lambda _, callback: BlockingNode(CONFIG, "vpn-1").on_release(callback),
    "SessionHost": lambda _, callback: SessionHost(Node(CONFIG, "vpn-1"), on_arrival=callback),
    "BlockingSessionHost": lambda _, callback: BlockingSessionHost(BlockingNode(CONFIG, "vpn-1"), on_arrival=callback),
    "WorkerHost": lambda socket, callback: WorkerHost(socket, on_arrival=callback),
    "BlockingWorkerHost": lambda socket, callback: BlockingWorkerHost(socket, on_arrival=callback).stop(),
}


@pytest.mark.parametrize("callback", CALLBACKS.values(), ids=CALLBACKS)
def test_each_kind_of_callback_is_registered(callback):
    with warnings.catch_warnings(record=True, action="always") as seen:
        BlockingNode(CONFIG, "vpn-1").on_release(callback)
    assert not seen


@pytest.mark.parametrize("register", REGISTRATIONS.values(), ids=REGISTRATIONS)
def test_each_node_and_host_still_finds_a_wrong_signature(register, tmp_path):
    with pytest.warns(RuntimeWarning, match=re.escape("takes_two(database, handle) cannot be called that way")):
        register(tmp_path / "none.sock", takes_two)


@pytest.mark.parametrize("name", ["partial", "callable object", "class method", "partialmethod", "class", "dataclass"])
def test_a_wrong_signature_is_found_behind_an_object(name):
    with pytest.warns(RuntimeWarning, match="too many positional arguments"):
        Node(CONFIG, "vpn-1").on_fenced(CALLBACKS[name])


@both_hosts
async def test_a_host_calls_an_annotated_callback(is_worker):
    async def release(handle: noticed()) -> SessionHandle:
        return b"last"

    async with servers(1, is_worker=is_worker, on_release=release) as [server]:
        first = await server.login()
        second = await server.reconnect(counter=1)
        assert (first.is_live, second.value) == (False, b"last")


@pytest.mark.slow
async def test_an_annotated_gateway_carries_its_client():
    async with local_cluster(1) as nodes, OwnGateway(nodes["vpn-1"]) as gateway:
        await gateway.node.change_table(gateway.node.table().version, {"client/alice": b"10.0.0.2"})
        await gateway.node.attach("alice", binding=("t1", "udp", "192.0.2.1:1"), create=True)
        await until(lambda: "alice" in gateway.carried)


def test_the_check_of_gateways_accepts_annotated_code():
    subject = make_subject(OwnGateway, hook=None, gate=True, probe=takes_three, entry=takes_two, timing=None)
    assert (subject.probe, subject.entry) == (takes_three, takes_two)


def test_the_check_of_gateways_still_finds_a_wrong_signature():
    with pytest.raises(WrongName, match="the probe is called with"):
        make_subject(OwnGateway, hook=None, gate=True, probe=takes_two, entry=None, timing=None)
