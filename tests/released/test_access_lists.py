"""The gateways of each release enforce the access list that the commands of the other one have set."""

import contextlib
import socket

from raftstore.testing.devices import make_device
from raftstore.testing.network import INSIDE
from tests.released.api import until
from tests.released.gateway_cluster import attached_at, gateways
from tests.released.trees import PRESENT

GUEST = "guest"
PORTS = FIRST, SECOND = 443, 8443
CONNECT_WAIT_S = 1
REPLACED = "vpn-2"


def reached_ports(network):
    def connects(port):
        try:
            network.near.inside(lambda: socket.create_connection((INSIDE[0], port), CONNECT_WAIT_S)).close()
        except OSError:
            return False
        return True

    return set(filter(connects, PORTS))


def check_enforced(cluster, network, tree, port):
    """Move the guest to the replaced gateway, and check that it reaches this port and not the other one."""
    cluster.wait_ready(*cluster.ids)
    until(lambda: reached_ports(network) and attached_at(cluster, GUEST), "a gateway serves the guest")
    if attached_at(cluster, GUEST) != REPLACED:
        cluster.run(tree, "wireguard", "move", GUEST, "--to", REPLACED)
    assert until(lambda: reached_ports(network), "the guest reaches a port") == {port}
    assert attached_at(cluster, GUEST) == REPLACED


def test_an_access_list_holds_through_an_upgrade_and_a_rollback(last_release, network):
    with gateways(last_release, network) as cluster, contextlib.ExitStack() as servers:
        for port in PORTS:
            servers.enter_context(network.inside.inside(lambda port=port: socket.create_server((INSIDE[0], port))))
        cluster.begin(last_release)
        text = cluster.run(last_release, "wireguard", "add", GUEST, "--allow", f"{INSIDE[0]}:{FIRST}/tcp")
        make_device(network.near).connect(text)

        cluster.stop(REPLACED)
        cluster.start(PRESENT, REPLACED)
        cluster.run(PRESENT, "wireguard", "set", GUEST, "--keepalive", 25)  # It rewrites the entry.
        check_enforced(cluster, network, PRESENT, FIRST)

        cluster.stop(REPLACED)  # Its device keeps the filters for the first list.
        cluster.run(PRESENT, "wireguard", "set", GUEST, "--allow", f"{INSIDE[0]}:{SECOND}/tcp")
        cluster.start(last_release, REPLACED)
        cluster.run(last_release, "wireguard", "set", GUEST, "--keepalive", 20)
        check_enforced(cluster, network, last_release, SECOND)
