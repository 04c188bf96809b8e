"""WireGuard gateways of a release are replaced one by one while a stock client downloads something."""

import contextlib
import re

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore.testing.devices import make_device
from raftstore.testing.network import CLIENTS, INNER_NETWORKS, SHARED, GatewayNetwork
from tests.released import audit_files
from tests.released.api import PATIENCE_S, until
from tests.released.cluster import SETTINGS, Cluster
from tests.released.download import Download
from tests.released.releases import ROLLING
from tests.released.trees import PRESENT

CLIENT = "alice"
REPLACED_LINES = re.compile(r"(?m)^(api = |\[timing\]|lease_ttl_ms = |election_timeout_|heartbeat_interval_ms = ).*\n")


@pytest.fixture
def network(monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.namespace.READY_WAIT_S", PATIENCE_S)
    with contextlib.closing(GatewayNetwork(gateways=3)) as made:
        yield made


@contextlib.contextmanager
def gateways(released, network):
    """Yield a cluster that the release has made for the three gateway hosts of the network."""
    hosts = [f"--host=10.20.0.{number}" for number in (1, 2, 3)]
    tunnel = ["--wireguard", "--address", SHARED[0], "--clients", CLIENTS[0], "--network", INNER_NETWORKS[0]]
    with Cluster(released, *hosts, *tunnel) as cluster:
        text = cluster.config.read_text().replace('"eth0"', '"outer"').replace('"eth1"', '"inner"')
        # Unix sockets can be reached from outside of the hosts, and a busy machine needs a longer lease.
        cluster.config.write_text(REPLACED_LINES.sub("", text) + SETTINGS)
        for node_id, host in zip(cluster.ids, network.gateways, strict=True):
            make_device(host)
            cluster.enter[node_id] = host.enter
        yield cluster


def wait_served(cluster, download):
    """Wait until all gateways are ready and the download goes on. Return the gateway of the client."""

    def attached():
        session = cluster.api["vpn-1"].call("GET", f"/v1/sessions/{CLIENT}").body.get("session")
        return session and session["state"] == "ATTACHED" and session

    cluster.wait_ready(*cluster.ids)
    session = until(attached, "a gateway serves the client")
    download.wait_flowing()
    return session["owner"]


@pytest.mark.parametrize("release", ROLLING)
def test_a_download_survives_the_upgrade(release, tree_of, network):
    released = tree_of(release)
    with gateways(released, network) as cluster:
        cluster.begin(released)
        make_device(network.near).connect(cluster.run(released, "wireguard", "add", CLIENT))
        with Download(network.inside, network.near) as download:

            def move_to(node_id):
                if wait_served(cluster, download) != node_id:
                    cluster.run(released, "wireguard", "move", CLIENT, "--to", node_id)
                    assert wait_served(cluster, download) == node_id

            for node_id in cluster.ids:
                move_to(node_id)  # From the second time on, a new gateway hands the client to a released one.
                cluster.stop(node_id)
                cluster.start(PRESENT, node_id)
                assert wait_served(cluster, download) != node_id
                move_to(node_id)
            sent, arrived = download.finish()
        assert arrived == sent
        cluster.stop(*cluster.ids)
        audit_files.verify(cluster, PRESENT)
