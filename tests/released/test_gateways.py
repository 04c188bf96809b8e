"""WireGuard gateways of the last release are replaced one by one while a stock client downloads something."""

from urllib.parse import quote

import pytest

from jepsen_like.tunnel.networks import Lan
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.testing.devices import make_device
from raftstore.testing.network import INNER_NETWORKS
from tests.released import audit_files
from tests.released.api import until
from tests.released.download import Download
from tests.released.gateway_cluster import gateways
from tests.released.trees import PRESENT

CLIENT = "alice"


def attached_at(cluster, session_id):
    """Return the owner of a session, or None while it is not bound."""
    session = cluster.api["vpn-1"].call("GET", f"/v1/sessions/{quote(session_id, safe='')}").body.get("session")
    return session["owner"] if session and session["state"] == "ATTACHED" else None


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


def test_a_rollback_stops_enforcing_networks(last_release, network):
    """An operator who has overlooked a network that clients use is the likeliest to roll back."""
    with gateways(last_release, network) as cluster:
        cluster.config.write_text(cluster.config.read_text().replace(INNER_NETWORKS[0], "192.0.2.0/24"))
        cluster.begin(last_release)
        text = cluster.run(last_release, "wireguard", "add", CLIENT)
        make_device(network.near).connect(text.replace("192.0.2.0/24", INNER_NETWORKS[0]))
        with Download(network.inside, network.near) as download:
            owner = wait_served(cluster, download)
            standby = next(node_id for node_id in cluster.ids if node_id != owner)
            for tree in (PRESENT, last_release):
                cluster.stop(standby)
                cluster.start(tree, standby)
                assert wait_served(cluster, download) == owner
            cluster.run(last_release, "wireguard", "move", CLIENT, "--to", standby)
            assert wait_served(cluster, download) == standby
            sent, arrived = download.finish()
        assert arrived == sent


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
