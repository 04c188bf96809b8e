"""What a handle says about its end beside released nodes and workers."""

from tests.released.cluster import Cluster
from tests.released.trees import PRESENT


def test_a_released_worker_hears_of_a_login_at_another_node(last_release):
    with Cluster(PRESENT) as cluster:
        cluster.begin(PRESENT)
        heard = last_release.ask("end_reasons.py", ["vpn-1", "vpn-2"], cwd=cluster.directory)
    assert {name: reason for name, (reason, *_) in heard.items()} == {
        "roam": "MOVED",
        "login": "NEW_LOGIN",
        "end": "UNPAID",
    }


def test_a_login_looks_like_a_roam_beside_a_released_node(last_release):
    with Cluster(last_release) as cluster:
        cluster.begin(last_release)
        cluster.stop("vpn-2")
        cluster.start(PRESENT, "vpn-2")
        cluster.wait_ready(*cluster.ids)
        for owner, caller, named in (("vpn-1", "vpn-2", None), ("vpn-2", "vpn-1", "vpn-1")):
            assert PRESENT.ask("end_reasons.py", [owner, caller], cwd=cluster.directory) == {
                "roam": ["MOVED", named, False],
                "login": ["MOVED", named, False],
                "end": ["UNPAID", None, True],
            }
