"""Embedded nodes and a witness on a disk that runs out of inodes. Only the kernel's count is a fake."""

import contextlib
import os
import shutil

import pytest

from raftstore import local_cluster
from raftstore.local import LocalNode
from raftstore.manage.status.verdict import problems
from raftstore.node.http.metrics import ApiMetrics
from raftstore.testing.files import node_tables, temporary_directory, write_cluster
from raftstore.testing.waiting import until

pytestmark = pytest.mark.real_clock

START_TIMEOUT_MS = 60_000
ROOMY_BLOCKS = 1 << 40  # more than any real disk has


class Inodes:
    def __init__(self, monkeypatch):
        self._readings = 0
        self._counts = (1_000, 1_000)
        monkeypatch.setattr(os, "statvfs", self._statvfs)

    def _statvfs(self, _path):
        self._readings += 1
        total, free = self._counts
        blocks = ROOMY_BLOCKS + self._readings
        return os.statvfs_result((4096, 4096, blocks, blocks, blocks, total, free, free, 0, 255))

    async def change(self, nodes, free, total=1_000):
        """Return the statuses once each node has seen these counts. The free space tells which reading it has."""
        self._counts = (total, free)
        seen = (ROOMY_BLOCKS + self._readings) * 4096
        await until(lambda: all(node.status()["counters"]["disk_free_bytes"] > seen for node in nodes.values()))
        return {name: node.status() for name, node in nodes.items()}


@pytest.fixture
async def with_witness():
    directory = temporary_directory()
    config = write_cluster(directory, node_tables({"vpn-1": {}, "vpn-2": {}, "witness": {"role": "witness"}}))
    nodes = {node_id: LocalNode(config, node_id) for node_id in config.node_ids}
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(shutil.rmtree, directory)
        for node in nodes.values():
            stack.push_async_callback(node.stop)
            await node.start(wait_ms=None)
        await nodes["vpn-1"].wait_ready(START_TIMEOUT_MS)
        await until(lambda: all(node.status()["quorum"] for node in nodes.values()))
        yield nodes


async def test_every_node_reports_missing_inodes_while_it_keeps_serving(with_witness, monkeypatch, caplog):
    nodes = with_witness
    inodes = Inodes(monkeypatch)
    statuses = await inodes.change(nodes, 0)
    sentences = [problem.sentence for problem in problems(statuses) if problem.cause == "doctor_objects"]
    assert [sentence.split()[3] for sentence in sentences] == list(nodes)
    assert all("no free inodes" in sentence for sentence in sentences)
    assert b"raftstore_gateway_problems 1.0" in ApiMetrics(nodes["witness"].status).page()
    assert caplog.text.count("no free inodes") == len(nodes)
    assert (await nodes["vpn-1"].create("alice")).owner == "vpn-1"


async def test_a_shortage_does_not_flap(monkeypatch):
    inodes = Inodes(monkeypatch)
    async with local_cluster(1) as nodes:
        found = ["doctor" in (await inodes.change(nodes, free))["vpn-1"] for free in (16, 15, 31, 32, 16)]
    assert found == [False, True, True, False, False]


@pytest.mark.parametrize(("total", "free"), [(0, 0), (1_000, -1)], ids=["btrfs", "CephFS"])
async def test_a_disk_that_counts_no_inodes_is_not_short_of_them(monkeypatch, total, free):
    inodes = Inodes(monkeypatch)
    async with local_cluster(1) as nodes:
        assert "doctor" not in (await inodes.change(nodes, free, total))["vpn-1"]
