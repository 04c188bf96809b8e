"""A cluster that `init` created for one machine bootstraps itself, and its markers never bootstrap a second one."""

import asyncio
import shutil
from contextlib import asynccontextmanager

import pytest

from raftstore import ClusterConfig, Node
from raftstore.local import local_cluster
from raftstore.members import LEVEL_MAX
from raftstore.storage.markers import START_MARK, read_start_mark
from raftstore.system.disk import OsDisk
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until
from tests.support.fake_cluster import cli

pytestmark = pytest.mark.slow

WAIT_S = 60
SETTINGS = "\n[storage]\nwal_segment_bytes = 4194304\ndisk_free_min_bytes = 16777216\n[timing]\nlease_ttl_ms = 1200\n"


def init(directory, nodes=3):
    """Run `init`, and edit cluster.conf as a user would: different ports, and some settings."""
    result = cli("init", str(directory), "--nodes", str(nodes))
    assert result.exit_code == 0, result.output
    path = directory / "cluster.conf"
    text = path.read_text()
    for number, port in enumerate(free_ports(nodes)):
        text = text.replace(f':{7400 + number}"', f':{port}"')
    path.write_text(text + SETTINGS)
    return ClusterConfig.load(path)


def marked(config):
    return [node.id for node in config.nodes if read_start_mark(OsDisk(), str(node.data_dir))]


@asynccontextmanager
async def running(*configs):
    """Run all nodes. Either all have the same configuration, or each has its own."""
    node_ids = configs[0].node_ids
    each = configs if len(configs) > 1 else configs * len(node_ids)
    nodes = [Node(config, node_id) for config, node_id in zip(each, node_ids, strict=True)]
    try:
        async with asyncio.timeout(WAIT_S):
            for node in nodes:
                await node.start(wait_ms=None)
            yield nodes
    finally:
        for node in nodes:
            await node.stop()


async def serve(nodes):
    """Wait until all nodes serve, and return the id of their cluster."""
    for node in nodes:
        await node.wait_ready(WAIT_S * 1_000)
    [cluster_id] = {node.cluster_map().cluster_id for node in nodes}
    return cluster_id


def cluster_id_of(config):
    async def main():
        async with running(config) as nodes:
            return await serve(nodes)

    return asyncio.run(main())


@pytest.mark.parametrize("size", [1, 3])
def test_the_cluster_bootstraps_itself_and_only_once(tmp_path, size):
    config = init(tmp_path, size)
    assert marked(config) == list(config.node_ids)
    first = cluster_id_of(config)
    assert marked(config) == []
    assert cluster_id_of(config) == first


async def test_bootstrap_right_after_the_start_succeeds_at_every_node(tmp_path):
    config = init(tmp_path)
    async with running(config) as nodes:
        maps = await asyncio.gather(*(node.bootstrap() for node in nodes))
        assert {found.cluster_id for found in maps} == {await serve(nodes)}
        assert await nodes[1].bootstrap() == maps[1]


def wiped(config):
    shutil.rmtree(config.node("vpn-3").data_dir)
    return [config]


def copied_from_another_node(config):
    shutil.copy(config.node("vpn-2").data_dir / START_MARK, config.node("vpn-3").data_dir)
    return [config]


def of_another_format(config):
    path = config.node("vpn-3").data_dir / START_MARK
    path.write_text(path.read_text().replace('"format_version": 1', '"format_version": 2'))
    return [config]


def running_elsewhere(config):
    """The marked directory exists, but the node runs on a different one, as if it were on another machine."""
    other = config.base_dir / "other.conf"
    text = (config.base_dir / "cluster.conf").read_text()
    other.write_text(text.replace('id = "vpn-3"', 'id = "vpn-3"\ndata_dir = "elsewhere"'))
    return [config, config, ClusterConfig.load(other)]


def with_fewer_nodes(config):
    path = config.base_dir / "cluster.conf"
    path.write_text(path.read_text().partition('[[node]]\nid = "vpn-2"')[0] + SETTINGS)
    return [ClusterConfig.load(path)]


@pytest.mark.parametrize(
    "change", [wiped, copied_from_another_node, of_another_format, running_elsewhere, with_fewer_nodes]
)
async def test_only_an_operator_bootstraps_a_cluster_unless_all_markers_match(tmp_path, caplog, change):
    caplog.set_level("INFO")
    configs = change(init(tmp_path))
    async with running(*configs) as nodes:
        await until(lambda: "does not bootstrap the cluster automatically" in caplog.text)
        assert {node.status()["role"] for node in nodes} == {"new"}
        await nodes[0].bootstrap()
        await serve(nodes)


def test_markers_that_come_back_bootstrap_no_second_cluster(tmp_path):
    """All markers exist, as after a crash or in a copy. The bootstrap node has lost all else, and joins the others."""
    config = init(tmp_path / "c")
    shutil.copytree(tmp_path / "c" / "data", tmp_path / "unused")
    first = cluster_id_of(config)
    shutil.rmtree(config.node("vpn-1").data_dir)
    shutil.copytree(tmp_path / "unused", tmp_path / "c" / "data", dirs_exist_ok=True)
    assert cluster_id_of(config) == first
    assert marked(config) == []


def test_a_backup_is_restored_next_to_the_markers(tmp_path):
    """The bootstrap node has its marker and an empty log, but must still join the restored node."""

    async def save(config):
        async with Node(config, "vpn-1") as node:
            await node.create("alice")
            return await asyncio.to_thread(cli, "snapshot", "save", str(tmp_path / "saved"), "-c", config.source)

    async def main(config):
        async with running(config) as nodes:
            await serve(nodes)
            assert (await nodes[0].get("alice")).session_id == "alice"

    assert asyncio.run(save(init(tmp_path / "a", 1))).exit_code == 0
    config = init(tmp_path / "b")
    restored = cli(
        "snapshot", "restore", "--keep-sessions", str(tmp_path / "saved"), "--node", "vpn-2", "-c", config.source
    )
    assert restored.exit_code == 0, restored.output
    asyncio.run(main(config))
    assert marked(config) == []


def test_a_second_init_marks_only_unused_directories(tmp_path):
    def again(*options):
        for path in tmp_path.glob("*.*"):
            path.unlink()
        result = cli("init", str(tmp_path), *options)
        assert result.exit_code == 0, result.output
        return result.output

    assert "bootstraps itself" in again()
    assert "raftstore bootstrap" not in again("--nodes", "5")
    assert len(read_start_mark(OsDisk(), str(tmp_path / "data" / "vpn-1")).nodes) == 5
    shutil.rmtree(tmp_path / "data" / "vpn-1")
    (tmp_path / "data" / "vpn-2" / "identity").touch()
    said = again()
    assert "vpn-2 is not empty" in said and "raftstore bootstrap" in said
    assert not (tmp_path / "data" / "vpn-1").exists()


@pytest.mark.parametrize("options", [("--strategy", "sticky"), ("--witness", "10.0.0.9")])
def test_init_leaves_no_markers_for_sticky_nodes_or_several_machines(tmp_path, options):
    assert cli("init", str(tmp_path), *options).exit_code == 0
    assert not (tmp_path / "data").exists()


async def test_every_kind_of_new_cluster_starts_at_the_highest_level(tmp_path):
    config = init(tmp_path)
    async with running(config) as nodes:
        await serve(nodes)
        assert {node.cluster_map().level for node in nodes} == {LEVEL_MAX}
    for strategy in ("shared", "sticky"):
        async with local_cluster(3, strategy=strategy) as local:
            assert {node.cluster_map().level for node in local.values()} == {LEVEL_MAX}
