"""Follows the page on Kubernetes while clients use the servers. Each test continues with the previous one's cluster.

While pods are updated, evicted and deleted, clients log in, hold a session at each pod, and move one between them. The
tests fail if a held session ends before its pod is stopped, if a login is lost, or if the previous pod still answers
after a move. An overlap that is shorter than a round trip can escape them.
"""

import base64
import json
import time
from contextlib import closing, contextmanager

import pytest

from tests.kubernetes import page
from tests.kubernetes.clients import Clients, Lines, Stream
from tests.kubernetes.cluster import NODES

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(1_800)]


@pytest.fixture(scope="module")
def bootstrapped(cluster):
    began = time.monotonic()
    cluster.type(page.SET_UP)
    print(f"\nThe set-up took {time.monotonic() - began:.0f} s.")
    # No session may end before the last test has looked for it. A restored cluster takes that from the bundles.
    cluster.type("as_operator config set sessions.reattach_window_ms 1d")
    with (cluster.directory / "cluster.conf").open("a") as file:
        file.write("\n[sessions]\nreattach_window_ms = 86400000\n")
    cluster.type("raftstore bundle && store_bundles")


def check_none_is_lost(cluster, logins):
    acknowledged = {session_id for _, session_id in logins}
    for name in NODES:
        assert acknowledged - cluster.sessions_at(name) == set()


@contextmanager
def replacing(cluster, clients, names):
    """Expect the block to replace the pods with these names, and no client to be harmed beyond that."""
    before = cluster.wait_until_ready()
    clients.wait_until_served(before)
    began, dropped, moves = time.monotonic(), len(clients.dropped), clients.moves
    yield
    after = cluster.wait_until_ready(replacing=[pod for pod in before if pod.name in names])
    logins = list(clients.logins)
    clients.wait_until_served(after)
    print(
        f"\nThis took {time.monotonic() - began:.0f} s, with {clients.moves - moves} moves of a session. The longest "
        f"time without a write was {clients.longest_gap_s(began):.1f} s."
    )
    assert clients.dropped[dropped:] == [], "these pods have lost their lease"
    assert clients.overlaps == []
    assert [pod.name for pod in after if pod.restarts] == []
    assert [pod.name for pod in after if pod not in before] == list(names)
    check_none_is_lost(cluster, logins)
    cluster.type("kubectl exec vpn-1 -- raftstore status")


def keys_in(cluster, name, container):
    search = r"find /run /tmp /var/lib -type f '(' -name '*.key' -o -name '*bundle' ')'"
    return set(cluster.type(f"kubectl exec {name} --container {container} -- {search}").split())


def check_reads_only_its_own_key(cluster, name, container):
    assert keys_in(cluster, name, container) - {"/run/bundle"} == {f"/tmp/raftstore/{name}.key"}


@pytest.mark.usefixtures("bootstrapped")
class TestEmbedded:
    @pytest.fixture(scope="class")
    @classmethod
    def clients(cls, cluster):
        with closing(Clients(cluster, Lines)) as made:
            yield made

    def test_only_the_bundles_stay_in_the_cluster(self, cluster):
        [secret] = json.loads(cluster.type("kubectl get secrets,jobs --output json"))["items"]
        stored = {name: base64.b64decode(data) for name, data in secret["data"].items()}
        assert stored == {f"{name}.bundle": (cluster.directory / f"{name}.bundle").read_bytes() for name in NODES}
        check_reads_only_its_own_key(cluster, "vpn-2", "server")

    def test_the_namespace_refuses_a_pod_that_is_not_restricted(self, cluster):
        with pytest.raises(AssertionError, match='violates PodSecurity "restricted'):
            cluster.type(f"kubectl run plain --image {page.REGISTRY}/pause:1")

    def test_a_revoked_key_is_refused(self, cluster, clients):
        cluster.type("raftstore cert client alice --role operator\nraftstore cert client bob --role read")
        assert cluster.accepting("alice") == NODES
        with pytest.raises(AssertionError, match="Nothing was revoked"):
            cluster.type("as_operator cert revoke alice")
        with replacing(cluster, clients, []):
            cluster.type(page.REVOKE)
        assert (cluster.accepting("alice"), cluster.accepting("bob")) == ((), NODES)

    def test_the_operator_can_revoke_its_own_key(self, cluster):
        cluster.type("cp operator.pem former.pem\ncp operator.key former.key")
        cluster.type(page.REVOKE.replace("alice", "operator && raftstore cert renew operator"))
        assert (cluster.accepting("former"), cluster.accepting("operator")) == ((), NODES)

    def test_a_revoked_node_returns_with_a_new_key(self, cluster):
        cluster.type("cp vpn-2.pem stolen.pem\ncp vpn-2.key stolen.key")
        assert cluster.accepting("stolen") == NODES
        revoked = cluster.pod("vpn-2")
        cluster.type(page.REVOKE.replace("alice", "vpn-2 && raftstore cert renew vpn-2"))
        cluster.type("others_ready vpn-2 && kubectl delete pod vpn-2")
        cluster.wait_until_ready(replacing=[revoked])
        assert (cluster.accepting("stolen"), cluster.accepting("vpn-2")) == ((), NODES)

    def test_an_update_keeps_the_majority(self, cluster, clients):
        with replacing(cluster, clients, NODES):
            cluster.type(f"sed -i s/server:1/server:2/ vpn.yaml\n{page.UPDATE}")

    def test_evictions_keep_the_majority(self, cluster, clients):
        with replacing(cluster, clients, NODES):
            for name in NODES:
                cluster.evict(name)

    def test_a_deleted_pod_returns(self, cluster, clients):
        with replacing(cluster, clients, ["vpn-3"]):
            cluster.type("kubectl delete pod vpn-3")

    def test_no_block_stops_a_pod_while_another_is_down(self, cluster, clients):
        with replacing(cluster, clients, ["vpn-1"]):
            cluster.type("kubectl cordon node\nkubectl delete pod vpn-1")
            others = [cluster.pod(name) for name in NODES[1:]]
            for block in (page.RENEW, page.REPLACE_VOLUME):
                with pytest.raises(AssertionError, match="timed out"):
                    cluster.type(block)
            assert all(map(cluster.is_kept, others))
            cluster.type("kubectl uncordon node")

    def test_all_pods_return_without_the_job(self, cluster, clients):
        with replacing(cluster, clients, NODES):
            cluster.type("kubectl delete pods --selector app=vpn")

    def test_a_lost_volume_is_filled_from_the_others(self, cluster, clients):
        volume = "kubectl get pvc data-vpn-2 --output jsonpath={.spec.volumeName}"
        lost = cluster.type(volume)
        with replacing(cluster, clients, ["vpn-2"]):
            cluster.type(page.REPLACE_VOLUME)
        assert cluster.type(volume) != lost

    def test_a_second_job_changes_nothing(self, cluster, clients):
        *_, start_job, wait_for_pods, delete_job = page.SET_UP.split("&&\n")
        with replacing(cluster, clients, []):
            cluster.type(f"{start_job}\nkubectl wait --for condition=Complete --timeout 10m job/vpn-bootstrap")
            assert "nothing was changed" in cluster.type("kubectl logs job/vpn-bootstrap")
            cluster.type(f"{wait_for_pods}&& {delete_job}")


@pytest.mark.usefixtures("bootstrapped")
class TestWorkers:
    def test_a_backup_is_restored_into_the_other_shape(self, cluster):
        saved = cluster.sessions_at("vpn-1")
        assert saved
        began = time.monotonic()
        cluster.type(f"{page.BACK_UP}sessions=--keep-sessions\nmanifest workers > vpn.yaml\n{page.RESTORE}")
        print(f"\nThe backup and the restore of {len(saved)} sessions took {time.monotonic() - began:.0f} s.")
        for name in NODES:
            assert cluster.sessions_at(name) == saved
        assert (cluster.accepting("alice"), cluster.accepting("bob")) == ((), NODES)
        check_reads_only_its_own_key(cluster, "vpn-2", "node")
        assert keys_in(cluster, "vpn-2", "workers") == set()

    def test_renewing_the_certificates_keeps_the_majority(self, cluster):
        old = (cluster.directory / "vpn-1.pem").read_text()
        with closing(Clients(cluster, Stream)) as clients, replacing(cluster, clients, NODES):
            cluster.type(page.RENEW)
        for name in NODES:
            installed = cluster.type(f"kubectl exec {name} -- cat /tmp/raftstore/{name}.pem")
            assert installed == (cluster.directory / f"{name}.pem").read_text() != old

    @pytest.mark.parametrize("step", [1, 2, 3])
    def test_rotating_the_ca_keeps_the_majority(self, cluster, step):
        cluster.wait_until_names_are_current("vpn-1")
        with closing(Clients(cluster, Stream)) as clients, replacing(cluster, clients, NODES):
            assert f"Step {step} of 3" in cluster.type(page.ROTATE)
        assert (cluster.accepting("bob"), cluster.accepting("operator")) == (() if step == 3 else NODES, NODES)
