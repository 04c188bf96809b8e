"""The real node is the one that is refused as a duplicate. It must be able to return."""

import asyncio
import shutil
from contextlib import AsyncExitStack

import pytest

from raftstore import ClusterConfig, Node, StorageError
from raftstore.members.rivals import Evidence, needs_mark
from raftstore.testing.files import CONFIG_NAME, free_ports, node_tables, write_cluster


@pytest.fixture
async def start():
    async def start(config, node_id="vpn-1"):
        node = Node(config, node_id)
        nodes.push_async_callback(node.stop)
        await node.start(wait_ms=None)
        return node

    async with AsyncExitStack() as nodes:
        yield start


async def failure_of(node):
    failure = await asyncio.wait_for(node.wait_failed(), 30)
    await node.stop()
    return failure


def write_files(directory, keys):
    directory.mkdir()
    return write_cluster(directory, node_tables({"vpn-1": keys, "vpn-2": {}, "vpn-3": {}}))


def copy_files(source, target, old, new):
    path = shutil.copytree(source, target, ignore=shutil.ignore_patterns("run")) / CONFIG_NAME
    path.write_text(path.read_text().replace(old, new))
    return ClusterConfig.load(path)


async def serving(start, config):
    nodes = [await start(config, node_id) for node_id in config.node_ids]
    await nodes[0].bootstrap()
    await nodes[0].wait_ready(30_000)
    await nodes[0].create("alice")
    return nodes


async def assert_serves(node):
    await node.wait_ready(30_000)
    assert await node.get("alice") and await node.create("bob")


async def test_a_refused_original_is_marked_only_after_a_restart_and_returns_by_the_advice(tmp_path, addresses, start):
    (port,) = free_ports(1)
    addresses.append("127.0.0.1")
    config = write_files(tmp_path / "real", {"peer": f"gateway.example:{port}", "bind": f"127.0.0.1:{port}"})
    mark = config.node("vpn-1").data_dir / "copied"
    copied = copy_files(tmp_path / "real", tmp_path / "copy", f"127.0.0.1:{port}", f"127.0.0.2:{port}")
    original, *_ = await serving(start, config)

    addresses[0] = "127.0.0.2"
    copy = await start(copied)
    failure = await failure_of(original)
    assert failure.startswith("NODE_DUPLICATE") and "delete" not in failure and not mark.exists()

    failure = await failure_of(await start(config))
    assert failure.startswith("NODE_DUPLICATE") and f"delete {mark}," in failure
    with pytest.raises(StorageError, match=f"as a duplicate.*if this is the real node.*delete {mark} "):
        await start(config)

    await copy.stop()
    addresses[0] = "127.0.0.1"
    mark.unlink()
    await assert_serves(await start(config))


async def test_an_empty_volume_is_refused_without_a_mark_and_joins_once_its_predecessor_is_gone(
    tmp_path, addresses, start
):
    (port,) = free_ports(1)
    addresses.append("127.0.0.1")
    config = write_files(tmp_path / "old", {"peer": f"gateway.example:{port}", "bind": f"127.0.0.1:{port}"})
    empty = copy_files(tmp_path / "old", tmp_path / "new", f"127.0.0.1:{port}", f"127.0.0.2:{port}")
    predecessor, *_ = await serving(start, config)

    failure = await failure_of(await start(empty))
    assert failure.startswith("NODE_DUPLICATE") and "delete" not in failure

    await predecessor.stop()
    addresses[0] = "127.0.0.2"
    await assert_serves(await start(empty))


async def test_a_node_that_was_moved_in_the_file_is_refused_without_a_mark_while_its_previous_machine_runs(
    tmp_path, start
):
    before, after = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = write_files(tmp_path / "old", {"peer": before})
    for node in await serving(start, config):
        await node.stop()
    moved = copy_files(tmp_path / "old", tmp_path / "new", before, after)
    previous = await start(config)
    for node_id in ("vpn-2", "vpn-3"):
        await start(moved, node_id)
    await previous.wait_ready(30_000)

    failure = await failure_of(await start(moved))
    assert failure.startswith("NODE_DUPLICATE") and f"raftstore member update vpn-1 --address {after}" in failure
    assert not (moved.node("vpn-1").data_dir / "copied").exists()


@pytest.mark.parametrize(
    ("evidence", "has_joined", "was_admitted", "is_marked"),
    [
        (Evidence.STALE, True, True, True),
        (Evidence.STALE, False, False, True),
        (Evidence.ADDRESS, True, False, True),
        (max(Evidence) + 1, True, False, True),
        (Evidence.ADDRESS, True, True, False),
        (Evidence.ADDRESS, False, False, False),
        (Evidence.TWO_ADDRESSES, True, False, False),
    ],
)
def test_which_refusals_mark_the_directory(evidence, has_joined, was_admitted, is_marked):
    assert needs_mark(evidence, has_joined=has_joined, was_admitted=was_admitted) == is_marked
