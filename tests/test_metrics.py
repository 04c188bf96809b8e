"""`NodeCollector` adds the metrics of embedded nodes to a program's own registry."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from prometheus_client import CollectorRegistry, Counter, generate_latest
from prometheus_client.openmetrics import exposition, parser

from raftstore import BlockingNode, ClusterConfig, InvalidArgument, Node, local_cluster
from raftstore.metrics import NodeCollector
from raftstore.node.http.metrics import ApiMetrics
from raftstore.testing.files import free_ports
from tests.node.handles.rig import CALM, paused, servers
from tests.support.effort import SMALL_STORAGE

pytestmark = pytest.mark.usefixtures("without_tls")

IDENTITY = {"cluster": "lone", "node": "vpn-1"}


@pytest.fixture
def config(tmp_path):
    node = {"id": "vpn-1", "peer": f"127.0.0.1:{free_ports(1)[0]}", "api": f"unix:{tmp_path}/api.sock"}
    data = {"cluster": "lone", "node": [node], "storage": SMALL_STORAGE, "timing": CALM}
    return ClusterConfig.from_dict(data, base_dir=tmp_path)


def registry_with(*collectors):
    registry = CollectorRegistry(auto_describe=True)  # like the default registry
    for collector in collectors:
        registry.register(collector)
    return registry


def series_of(collector):
    return [(one.name, *sorted(one.labels.items())) for metric in collector.collect() for one in metric.samples]


def test_a_node_that_is_not_running_reports_only_that(config):
    node = BlockingNode(config, "vpn-1", insecure=True)
    registry = registry_with(NodeCollector(node))
    for is_before_the_start in (True, False):
        assert series_of(registry) == [("raftstore_up", *IDENTITY.items())]
        assert registry.get_sample_value("raftstore_up", IDENTITY) == 0
        if is_before_the_start:
            node.start(wait_ms=None)
            try:
                assert registry.get_sample_value("raftstore_up", IDENTITY) == 1
                assert registry.get_sample_value("raftstore_sessions_owned", IDENTITY) == 0
            finally:
                node.stop()


@pytest.mark.real_clock
async def test_another_thread_may_scrape_throughout_the_life_of_a_node(config):
    node = Node(config, "vpn-1", insecure=True)
    registry = registry_with(NodeCollector(node))
    Counter("own", "The program's own metric", registry=registry)
    is_over = threading.Event()

    def scrape():
        while not is_over.is_set():
            assert b"own_total 0.0" in generate_latest(registry)

    with ThreadPoolExecutor(1) as threads:
        scraping = threads.submit(scrape)
        try:
            await node.start(wait_ms=None)
            await node.bootstrap()
            assert await asyncio.to_thread(registry.get_sample_value, "raftstore_up", IDENTITY) == 1
        finally:
            await node.stop()
            is_over.set()
        scraping.result()


@pytest.mark.real_clock
async def test_a_blocked_node_does_not_fail_the_scrape(monkeypatch):
    async with local_cluster(1, timing=CALM) as nodes:
        with paused(nodes["vpn-1"]), monkeypatch.context() as patch:
            patch.setattr("raftstore.system.bridge.CALL_WAIT_S", 0.01)
            [metric] = NodeCollector(nodes["vpn-1"]).collect()
    assert (metric.name, metric.samples[0].value) == ("raftstore_up", 0)


@pytest.mark.real_clock
async def test_a_scrape_gives_up_on_a_blocked_node_sooner_than_other_calls(monkeypatch):
    monkeypatch.setattr("raftstore.system.bridge.CALL_WAIT_S", 3_600)
    async with local_cluster(3, timing=CALM) as nodes:
        with paused(nodes["vpn-1"]):
            [up, *_] = NodeCollector(*nodes.values()).collect()
    assert {one.labels["node"]: one.value for one in up.samples} == {"vpn-1": 0, "vpn-2": 1, "vpn-3": 1}


@pytest.mark.real_clock
async def test_a_scrape_on_the_loop_of_the_node_finds_it_up(config):
    node = Node(config, "vpn-1", insecure=True, own_thread=False)
    await node.start(wait_ms=None)
    try:
        assert registry_with(NodeCollector(node)).get_sample_value("raftstore_up", IDENTITY) == 1
    finally:
        await node.stop()


@pytest.mark.real_clock
async def test_a_scrape_works_when_python_refuses_new_threads(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    async with local_cluster(1, timing=CALM) as nodes:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            [up, *_] = NodeCollector(nodes["vpn-1"]).collect()
    assert up.samples[0].value == 1


async def test_the_series_are_those_of_the_api_with_the_identity_of_the_node():
    async with servers(1) as (server,):
        await (await server.login()).close()
        node, status = server.node, server.node.status()
        node.status = status.copy
        identity = {"cluster": node.config.cluster, "node": "vpn-1"}
        of_api = [
            (name, *sorted((dict(labels) | identity).items())) for name, *labels in series_of(ApiMetrics(node.status))
        ]
        assert series_of(NodeCollector(node)) == [("raftstore_up", *identity.items()), *of_api]


async def test_the_nodes_of_one_collector_make_a_page_that_a_strict_parser_accepts():
    async with servers() as three:
        for server in three:
            await server.login(server.id)
        page = exposition.generate_latest(registry_with(NodeCollector(*(server.node for server in three)))).decode()
    samples = [sample for family in parser.text_string_to_metric_families(page) for sample in family.samples]
    logins = {one.labels["node"]: one.value for one in samples if one.name == "raftstore_host_call_seconds_count"}
    assert logins == {"vpn-1": 1, "vpn-2": 1, "vpn-3": 1}


async def test_the_collectors_of_two_nodes_share_no_series():
    async with servers() as (first, second, _):
        series = series_of(registry_with(NodeCollector(first.node), NodeCollector(second.node)))
    assert len(series) == len(set(series)) > 100


def test_a_collector_refuses_the_same_node_twice(config):
    node = Node(config, "vpn-1", insecure=True)
    with pytest.raises(InvalidArgument, match="pass each node once"):
        NodeCollector(node, node)
