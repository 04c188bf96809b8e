"""The stand-in gate lets a test observe automatic takeover, and refuses any cluster that could be a real one."""

import subprocess
import sys
from pathlib import Path

import pytest

from raftstore import Node
from raftstore.gate import GateError
from raftstore.stand_in import stand_in_gate
from raftstore.system.clock import SystemClock
from raftstore.testing.child import python_environment
from raftstore.testing.files import write_config


def node_with_peer(tmp_path, host):
    nodes = {f"vpn-{i}": {"peer": f"{peer}:740{i}"} for i, peer in enumerate(("127.0.0.1", "127.0.0.1", host), 1)}
    (tmp_path / "data").mkdir()
    return Node(write_config(tmp_path / "cluster.conf", nodes), "vpn-1")  # It is never started.


@pytest.mark.parametrize("host", ["192.0.2.1", "gateway.example"])
def test_a_cluster_beyond_loopback_gets_no_stand_in(tmp_path, host):
    with pytest.raises(GateError, match=f"blocks nothing.*vpn-3 is at {host}"):
        stand_in_gate(node_with_peer(tmp_path, host))


def test_the_deadline_outlives_the_gate_object_and_each_start_warns(tmp_path, caplog):
    open_gate = stand_in_gate(node_with_peer(tmp_path, "127.0.0.1"))
    until_ns = SystemClock.now_ns() + 10**9
    open_gate("vpn-1").open_until(until_ns, 7)
    again = open_gate("vpn-1")
    assert (again.deadline_ns, again.version) == (until_ns, 7)
    assert caplog.text.count("blocks nothing") == 2


@pytest.mark.slow
def test_the_readme_program_runs_with_the_stand_in():
    program = (Path(__file__).parents[2] / "examples" / "gateway.py").read_text()
    program = program.replace("gate=None", "gate=stand_in_gate(node)")
    command = [sys.executable, "-c", f"from raftstore.stand_in import stand_in_gate\n{program}"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=python_environment())
    assert len({line.split()[0] for line in done.stdout.splitlines() if "serves alice" in line}) >= 2
    assert "only a stand-in" in done.stderr
