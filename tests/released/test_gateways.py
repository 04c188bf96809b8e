"""WireGuard gateways of the last release are replaced one by one while a stock client downloads something."""

import pytest

from jepsen_like.tunnel.networks import Lan
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.testing.devices import make_device
from tests.released import audit_files
from tests.released.api import until
from tests.released.download import Download
from tests.released.gateway_cluster import attached_at, gateways
from tests.released.trees import PRESENT

CLIENT = "alice"


def wait_served(cluster, download):
    """Wait until all gateways are ready and the download continues. Return the gateway of the client."""
    cluster.wait_ready(*cluster.ids)
    owner = until(lambda: attached_at(cluster, CLIENT), "a gateway serves the client")
    download.wait_flowing()
    return owner


def move_address(cluster, tree, download, node_id):
    """Move the virtual IP to this gateway, and wait until the download continues through it."""
    wait_served(cluster, download)
    if attached_at(cluster, ADDRESS) != node_id:
        cluster.run(tree, "wireguard", "move", "--address", "--to", node_id)
    until(lambda: attached_at(cluster, CLIENT) == node_id, f"{node_id} has fetched the client")
    assert wait_served(cluster, download) == node_id


def test_a_download_survives_the_upgrade(last_release, network):
    with gateways(last_release, network) as cluster:
        cluster.begin(last_release)
        cluster.run(PRESENT, "wireguard", "client-settings", "--mtu", "1400")
        cluster.run(last_release, "wireguard", "add", "former")
        cluster.run(PRESENT, "wireguard", "remove", "former")  # The release now finds retired keys in the table.
        make_device(network.near).connect(cluster.run(last_release, "wireguard", "add", CLIENT))
        assert cluster.run(last_release, "wireguard", "export").count("[Peer]") == 1
        assert CLIENT in cluster.run(last_release, "wireguard", "list")
        assert "MTU = 1400" in cluster.run(PRESENT, "wireguard", "show", CLIENT)
        with Download(network.inside, network.near) as download:

            def move_to(node_id):
                if wait_served(cluster, download) != node_id:
                    cluster.run(last_release, "wireguard", "move", CLIENT, "--to", node_id)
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


@pytest.mark.parametrize("network", [Lan], indirect=True)
def test_a_download_survives_the_upgrade_in_floating_mode(last_release, network):
    """Each gateway is replaced while it holds the virtual IP, as docs/operate/upgrading.md says."""
    with gateways(last_release, network, "--mode", "floating") as cluster:
        cluster.begin(last_release)
        make_device(network.near).connect(cluster.run(last_release, "wireguard", "add", CLIENT))
        with Download(network.inside, network.near) as download:
            # The command line of either release drains a released node.
            drains = [[last_release], [PRESENT], [PRESENT, "--force"]]
            for node_id, (tree, *flags) in zip(cluster.ids, drains, strict=True):
                move_address(cluster, last_release, download, node_id)
                cluster.run(tree, "drain", "--node", node_id, *flags)
                download.wait_flowing()
                cluster.stop(node_id)
                download.wait_flowing()
                cluster.start(PRESENT, node_id)
                assert wait_served(cluster, download) != node_id
                move_address(cluster, PRESENT, download, node_id)

            holder = wait_served(cluster, download)
            cluster.run(PRESENT, "drain", "--node", holder)
            cluster.run(PRESENT, "undrain", "--node", holder)
            assert wait_served(cluster, download) != holder
            move_address(cluster, PRESENT, download, holder)
            sent, arrived = download.finish()
        assert arrived == sent
        cluster.run(PRESENT, "status")
        cluster.stop(*cluster.ids)
        for node_id in cluster.ids:
            assert "STATE_DIVERGENCE" not in cluster.log(node_id)
        audit_files.verify(cluster, PRESENT)
