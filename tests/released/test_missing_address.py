"""A released node that lacks its address joins all the same. After an upgrade it would wait, so `status` names it."""

from tests.released.cluster import Cluster
from tests.released.releases import RELEASES
from tests.released.trees import PRESENT

ELSEWHERE = "192.0.2.1:7400"  # No machine has this address, and nothing is sent to it.


def test_the_status_names_a_member_that_runs_without_its_address(tree_of):
    (released,) = (tree_of(release) for release in RELEASES if release.commit == "50df361")
    with Cluster(released) as cluster:
        cluster.begin(released)
        assert "set bind" not in " ".join(cluster.run(PRESENT, "status").split())

        for node_id in ("vpn-1", "vpn-3"):  # The first dials its peers, and the last is usually dialed.
            text = cluster.config.read_text()
            cluster.config.write_text(text.replace(f'id = "{node_id}"\n', f'id = "{node_id}"\nbind = "{ELSEWHERE}"\n'))
            cluster.stop(node_id)
            cluster.start(released, node_id)
            cluster.wait_ready(*cluster.ids)
            cluster.config.write_text(text)

            remarks = " ".join(PRESENT.raftstore("status", cwd=cluster.directory).stdout.split())
            assert f"{node_id} is connected to its peers, but does not accept" in remarks
            assert remarks.count("set bind") == 1
            cluster.stop(node_id)
            cluster.start(released, node_id)
            cluster.wait_ready(*cluster.ids)
