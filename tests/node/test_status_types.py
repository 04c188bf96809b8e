"""A real node's responses have exactly the keys and types that `raftstore.status` declares."""

import asyncio
from pathlib import Path
from types import UnionType
from typing import Literal, Union, get_args, get_origin, get_type_hints, is_typeddict

import pytest

from raftstore.client import Client
from raftstore.config import ClusterConfig
from raftstore.local import LocalNode
from raftstore.node.http.metrics import ApiMetrics, describe_metrics
from raftstore.status import DrainAnswer, Explanation, GatewayStatus, Status, TransferAnswer
from raftstore.testing.files import free_ports
from raftstore.types import Binding, Session, SessionState
from tests.support.effort import SMALL_STORAGE


def conforms(value, kind) -> bool:
    origin, arguments = get_origin(kind), get_args(kind)
    if is_typeddict(kind):
        fields = get_type_hints(kind)
        has_keys = isinstance(value, dict) and kind.__required_keys__ <= value.keys() <= fields.keys()
        return has_keys and all(conforms(value[key], fields[key]) for key in value)
    if origin in (Union, UnionType):
        return any(conforms(value, choice) for choice in arguments)
    if origin is Literal:
        return value in arguments
    if origin is list:
        return isinstance(value, list) and all(conforms(item, arguments[0]) for item in value)
    if origin is dict:
        return isinstance(value, dict) and all(conforms(item, arguments[1]) for item in value.values())
    return isinstance(value, int | float if kind is float else kind)


def three_nodes(directory: Path, **settings) -> ClusterConfig:
    nodes = [
        {"id": f"vpn-{number}", "peer": f"127.0.0.1:{port}", "api": f"unix:{directory}/{number}.sock"}
        for number, port in enumerate(free_ports(3), start=1)
    ]
    data = {"cluster": "typed", "node": nodes, "storage": SMALL_STORAGE, **settings}
    return ClusterConfig.from_dict(data, base_dir=directory)


async def test_the_answers_of_a_shared_cluster_have_the_declared_keys_and_types(tmp_path):
    config = three_nodes(tmp_path)

    async def main():
        nodes = [LocalNode(config, node.id, insecure=True) for node in config.nodes]
        try:
            await asyncio.gather(*(node.start() for node in nodes))
            await nodes[0].create("s", binding=Binding("t", "udp", "192.0.2.1:1"))
            nodes[0]._call(lambda runtime: runtime.report("made_up", "for the test"))
            async with Client(f"unix:{tmp_path}/1.sock") as client:
                for session_id in ("s", "missing"):
                    assert conforms(nodes[0].explain(session_id), Explanation)
                    assert conforms(await client.explain(session_id), Explanation)
                assert conforms(await client.drain(), DrainAnswer)
                return [await client.status(), *(node.status() for node in nodes)]
        finally:
            for node in nodes:
                await node.stop()

    statuses = await main()
    assert statuses[0]["last_event_ms"]["made_up"] <= statuses[0]["wall_ms"]
    for status in statuses:
        assert status.keys() == Status.__annotations__.keys() - GatewayStatus.__annotations__.keys()
        assert conforms(status, Status)
        served = {metric.name for metric in ApiMetrics(status.copy).collect()}
        assert served <= {metric.name for metric in describe_metrics()}  # The manual lists these.


async def test_the_status_of_a_draining_sticky_node_has_the_declared_keys_and_types(tmp_path):
    async with LocalNode(three_nodes(tmp_path, strategy="sticky"), "vpn-1", insecure=True) as node:
        await node.drain()
        status = node.status()
    assert status["drain"] is not None
    assert conforms(status, Status)


@pytest.mark.parametrize(
    "answer", [{"outcome": "transferred"}, {"outcome": "transferred", "leader": 1}, {"outcome": "", "leader": "a"}]
)
def test_an_answer_with_a_missing_key_or_a_wrong_value_does_not_conform(answer):
    assert not conforms(answer, TransferAnswer)


def test_a_session_as_a_dictionary_has_all_fields_in_their_order():
    session = Session("s", SessionState.RECOVERING, "vpn-1", 1, 2, None, 3, 4, 5, 6, "vpn-2", "why")
    assert list(session.as_dict().items()) == list((session._asdict() | {"state": "RECOVERING"}).items())
