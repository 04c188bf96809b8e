"""raftstore never unpickles anything, neither from the network nor from disk."""

import subprocess
import sys
from pathlib import Path

import pytest

import raftstore
from tests.support.poisoned import POISONED

RUN = (
    POISONED
    + """
from tests.support.raft_cluster import Cluster

cluster = Cluster(seed=1)
leader = cluster.elect()
for n in range(20):
    cluster.commit(b"%d" % n)
away = next(i for i in cluster.ids if i != leader.id)
cluster.isolate(away)
for n in range(20):
    cluster.propose(leader, b"more %d" % n)
    cluster.run_ms(2)
leader.snapshot()
cluster.run_ms(20)
cluster.connect_all()
cluster.run_until(lambda: cluster[away].raft.snapshots_installed == 1)
cluster.commit(b"after the snapshot")
for i in cluster.ids:
    cluster.restart(i)
cluster.connect_all()
cluster.commit(b"after the restart")
assert len({tuple(cluster.payloads(i)) for i in cluster.ids}) == 1
assert len(cluster.payloads("a")) == 42
print("done")
"""
)


@pytest.mark.real_clock
def test_a_cluster_runs_where_unpickling_is_poisoned():
    """Unpickling raises an error here. Three nodes still commit, install a snapshot and restart."""
    run = subprocess.run(
        [sys.executable, "-c", RUN],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert run.stdout == "done\n", run.stderr


def test_no_module_names_pickle():
    """The underlying library uses pickle, but only in methods that never run here."""
    for path in Path(raftstore.__file__).parent.rglob("*.py"):
        assert "import pickle" not in path.read_text(), path
