"""A current leader sends its snapshot over a link of 1 Mbit/s, with the default timing. The receiver may be released.

All nodes share the shaped loopback device of one network namespace. So the transfer also competes with its own
acknowledgements and with the heartbeats to the other follower, as it does behind a leader's slow uplink.
"""

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from raftstore import Binding, WorkerHost
from raftstore.members import LEVEL_SERVED
from raftstore.testing.namespace import Namespace
from tests.released.api import PATIENCE_S, until
from tests.released.cluster import SETTINGS, Cluster
from tests.released.releases import LAST_RELEASE
from tests.released.trees import PRESENT

SESSIONS = 1_500
LOGINS_AT_ONCE = 10  # They may share a log entry, and large entries can cause an election (raft/pacing.py).
KEPT_SESSIONS = "\n[sessions]\nreattach_window_ms = 3600000\n"
SHAPER = "tbf rate 1mbit burst 32k latency 50ms"
NEAR, FAR = ("vpn-1", "vpn-2"), "vpn-3"


@pytest.fixture
def host(monkeypatch):
    if os.geteuid() != 0 or not shutil.which("tc"):
        pytest.skip("needs root and `tc`")
    monkeypatch.setattr("raftstore.testing.namespace.READY_WAIT_S", PATIENCE_S)
    made = Namespace()
    try:
        made.ip("link set lo up mtu 1500")
        yield made
    finally:
        made.kill()


def carried_bytes(host):
    rows = map(str.split, Path(f"/proc/{host.pid}/net/dev").read_text().splitlines())
    return next(int(row[1]) for row in rows if row[0] == "lo:")


async def log_in(socket_path):
    binding = Binding("t1", "udp", "198.51.100.7:51820")
    async with WorkerHost(socket_path) as worker:
        for first in range(0, SESSIONS, LOGINS_AT_ONCE):
            ids = (f"user-{number}" for number in range(first, first + LOGINS_AT_ONCE))
            await asyncio.gather(*(worker.login(one, binding=binding, value=os.urandom(500)) for one in ids))


def leave_behind(cluster, hold):
    """Run the near nodes with the default timing, and with a log that begins after all that the far one has."""
    plain = cluster.config.read_text().replace(SETTINGS, KEPT_SESSIONS)
    cluster.config.write_text(plain + "\n[storage]\nsnapshot_every_bytes = 65536\n")
    cluster.begin(PRESENT, hold=hold)
    cluster.stop(FAR)
    cluster.wait_ready(*NEAR)
    asyncio.run(log_in(f"{cluster.directory}/run/{NEAR[0]}.sock"))
    until(lambda: all(snapshot_bytes(cluster, node_id) > 500 * SESSIONS for node_id in NEAR), "there are snapshots")
    cluster.kill(*NEAR)  # After a restart, the log in memory begins at the snapshot.
    cluster.config.write_text(plain)
    cluster.start(PRESENT, *NEAR)
    cluster.wait_ready(*NEAR)


def snapshot_bytes(cluster, node_id):
    newest = max((cluster.directory / "data" / node_id).glob("snapshots/*.snap"), default=None)
    return 0 if newest is None else newest.stat().st_size


@pytest.mark.parametrize("release", [None, LAST_RELEASE])
def test_a_snapshot_crosses_a_slow_link_once_without_an_election(tree_of, host, release):
    with Cluster(PRESENT) as cluster:
        cluster.enter = dict.fromkeys(cluster.ids, host.enter)
        leave_behind(cluster, hold=None if release is None else LEVEL_SERVED)
        before = cluster.api[NEAR[0]].status()
        host.run("tc", "qdisc", "add", "dev", "lo", "root", *SHAPER.split())
        cluster.start(PRESENT if release is None else tree_of(release), FAR)
        until(lambda: cluster.api[FAR].status().get("leader"), f"{FAR} has a leader")
        first_bytes = carried_bytes(host)

        until(lambda: "SNAPSHOT_INSTALLED" in cluster.log(FAR), f"{FAR} has the snapshot")
        assert carried_bytes(host) - first_bytes < 1.3 * snapshot_bytes(cluster, before["leader"])
        cluster.wait_ready(FAR)
        assert {api.status()["term"] for api in cluster.api.values()} == {before["term"]}
