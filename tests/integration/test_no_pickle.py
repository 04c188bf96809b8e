"""A node never unpickles anything. The underlying library could, so this test makes every unpickling fail."""

import subprocess
import sys
from pathlib import Path

import pytest

import raftstore
from tests.support.poisoned import POISONED

pytestmark = pytest.mark.real_clock

RUN = (
    POISONED
    + """
import asyncio, sys
from raftstore import Binding, ClusterConfig
from raftstore.local import LocalNode, free_ports

config = ClusterConfig.from_dict(
    {"cluster": "lone", "storage": {"wal_segment_bytes": 4194304, "disk_free_min_bytes": 0},
     "node": [{"id": "vpn-1", "peer": f"127.0.0.1:{free_ports(1)[0]}"}]},
    base_dir=sys.argv[1],
)

async def main():
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        s = await node.create("kept", binding=Binding("t1", "udp", "198.51.100.7:51820"))
        assert node.owns("kept", s.epoch)
        s = await node.detach("kept", expected_version=1)
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        again = await node.get("kept")
        assert (again.state_version, again.owner) == (2, "vpn-1"), again
        async for event in node.events(after=0):
            if event["session_id"] == "kept" and event["state_version"] == 2:
                break

asyncio.run(main())
print("done")
"""
)


def test_a_node_runs_and_restarts_where_unpickling_is_poisoned(tmp_path):
    """Imports every module. Then a node starts, commits, stops, restarts and reads."""
    run = subprocess.run(
        [sys.executable, "-W", "error", "-c", RUN, str(tmp_path)],
        cwd=Path(raftstore.__file__).parents[1],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (run.returncode, run.stdout) == (0, "done\n"), run.stderr
