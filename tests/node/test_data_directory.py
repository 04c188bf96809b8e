"""A running node whose paths no longer point to the data directory or the files that it opened."""

import asyncio
import errno
import os
import shutil

import pytest

from raftstore.errors import StorageError
from raftstore.local import LocalNode
from raftstore.storage.store import Store
from raftstore.system.disk import OsDisk
from tests.node.one_node import PATIENCE_S, config_in
from tests.support.effort import SMALL_LOG
from tests.support.virtual_cluster import BINDING


@pytest.fixture
def config(tmp_path):
    """The data is in `first`, behind the link `data`."""
    (tmp_path / "first").mkdir()
    (tmp_path / "data").symlink_to("first")
    return config_in(tmp_path)


def lead_to(config, name):
    link = config.base_dir / "data.new"
    link.symlink_to(name)
    link.replace(config.base_dir / "data")


def make_other(config):
    """Return the store id of another data directory of the same node, in `other`."""
    directory = f"{config.base_dir}/other/vpn-1"
    store, found = Store.open(OsDisk(), directory, cluster="one", node_id="vpn-1", limits=SMALL_LOG)
    store.close()
    return found.store_id


def newest(config, pattern):
    return max(config.node("vpn-1").data_dir.glob(pattern))


def replace_with_copy(path):
    """Give the file a new inode, as rsync does."""
    os.replace(shutil.copy(path, f"{path}.new"), path)


def failure_after(config, change):
    async def story():
        async with LocalNode(config, "vpn-1", insecure=True) as node:
            session = await node.create("s", binding=BINDING)
            change()
            why = await asyncio.wait_for(node.wait_failed(), PATIENCE_S)
            assert not node.owns("s", session.epoch)
            return why

    return asyncio.run(story())


def serves(config):
    async def story():
        async with LocalNode(config, "vpn-1", insecure=True) as node:
            return node.status()["ready"]

    return asyncio.run(story())


def test_another_directory_stops_the_node_and_is_left_alone(config, tmp_path):
    make_other(config)
    before = sorted((tmp_path / "other").rglob("*"))
    assert failure_after(config, lambda: lead_to(config, "other")).startswith(f"DIRECTORY_CHANGED: {tmp_path}/data")
    assert sorted((tmp_path / "other").rglob("*")) == before


@pytest.mark.parametrize("in_place", [False, True], ids=["covered", "restored in place"])
def test_no_node_runs_on_a_copy_until_its_marker_is_deleted(config, tmp_path, in_place):
    def put_copy():
        if in_place:  # as tar does
            os.replace(shutil.copy(tmp_path / "first/vpn-1/hard_state", tmp_path), tmp_path / "first/vpn-1/hard_state")
        else:
            shutil.copytree(tmp_path / "first", tmp_path / "copy")
            lead_to(config, "copy")

    assert failure_after(config, put_copy).startswith("DIRECTORY_COPIED: ")
    with pytest.raises(StorageError, match=r"DIRECTORY_COPIED: .* is a copy"):
        serves(config)
    lead_to(config, "first")
    if in_place:
        (tmp_path / "first/vpn-1/copied").unlink()
    assert serves(config)


@pytest.mark.parametrize("change", [replace_with_copy, os.unlink], ids=["replaced", "deleted"])
def test_a_node_stops_when_its_log_segment_loses_its_name(config, change):
    assert failure_after(config, lambda: change(newest(config, "wal/*.wal"))).startswith("DIRECTORY_COPIED: ")
    with pytest.raises(StorageError, match="DIRECTORY_COPIED: "):
        serves(config)


def test_an_empty_volume_stops_the_node_and_stays_empty(config, tmp_path):
    (tmp_path / "empty/vpn-1").mkdir(parents=True)
    assert failure_after(config, lambda: lead_to(config, "empty")).startswith("DIRECTORY_LOST: ")
    assert not any((tmp_path / "empty/vpn-1").iterdir())


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES, errno.ENOENT])
async def test_a_transient_error_stops_no_node(config, monkeypatch, number):
    directory = str(config.node("vpn-1").data_dir)
    failures_left = {"stat": 2, "statvfs": 1}

    def failing(name):
        real = getattr(os, name)

        def call(path, **options):
            if path == directory and failures_left[name]:
                failures_left[name] -= 1
                raise OSError(number, os.strerror(number))
            return real(path, **options)

        return call

    async with LocalNode(config, "vpn-1", insecure=True) as node, asyncio.timeout(PATIENCE_S):
        for name in failures_left:
            monkeypatch.setattr(os, name, failing(name))
        while any(failures_left.values()):
            assert node.status()["stopped"] is None
            await asyncio.sleep(0.05)
        await node.create("s", binding=BINDING)


async def test_a_volume_that_is_mounted_during_the_start_is_the_one_that_is_used(config, monkeypatch):
    store_id = make_other(config)
    lock = OsDisk.lock

    def lock_and_mount(disk, path):
        monkeypatch.undo()
        unlock = lock(disk, path)
        lead_to(config, "other")
        return unlock

    monkeypatch.setattr(OsDisk, "lock", lock_and_mount)
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        assert node._runtime.persistence.store_id == store_id
        with pytest.raises(BlockingIOError):
            OsDisk().lock(f"{config.base_dir}/other/vpn-1/lock")
