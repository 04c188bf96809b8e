"""A reloader runs a program twice, and its child then waits for the directory that the parent's node has."""

import subprocess
import sys

import pytest

from raftstore.local import LocalNode
from raftstore.testing.files import node_tables, write_config

CHILD = """
import sys
from raftstore import BlockingNode, ClusterConfig
BlockingNode(ClusterConfig.load(sys.argv[1]), "vpn-1", insecure=True).start(wait_ms=500)
"""


@pytest.mark.real_clock
async def test_a_node_that_waits_for_its_parent_names_reloaders(tmp_path):
    path = tmp_path / "cluster.conf"
    async with LocalNode(write_config(path, node_tables({"vpn-1": {}})), "vpn-1", insecure=True):
        child = subprocess.run([sys.executable, "-c", CHILD, path], capture_output=True, text=True, check=False)  # noqa: ASYNC221
    lines = child.stderr.splitlines()
    [waiting] = [line for line in lines if "is waiting for" in line]
    for line in (waiting, lines[-1]):
        assert "this one's parent" in line
        assert "reloader" in line
