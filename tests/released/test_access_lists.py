"""The gateways of each release enforce the access list that the commands of the other one have set."""

import contextlib
import socket
import threading

from jepsen_like.tunnel.user import received, udp
from raftstore.testing.devices import make_device
from raftstore.testing.network import INSIDE
from tests.released.api import until
from tests.released.gateway_cluster import attached_at, gateways
from tests.released.trees import PRESENT
from tests.wireguard.rig import sh

GUEST = "guest"
PORTS = FIRST, SECOND = 443, 8443
CONNECT_WAIT_S = 1
REPLACED = "vpn-2"
FORBIDDEN = (INSIDE[0], 22)
SEND_EVERY_S = 0.005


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


@contextlib.contextmanager
def never_trespassing(network):
    """Let the guest keep sending to a port that no list has, and check in the end that nothing has arrived."""
    has_ended = threading.Event()
    with udp(network.near, "0.0.0.0") as sender, udp(network.inside, *FORBIDDEN) as receiver:

        def send():
            while not has_ended.wait(SEND_EVERY_S):
                with contextlib.suppress(OSError):
                    sender.sendto(b"?", FORBIDDEN)

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
        assert received(receiver) == []


def test_an_access_list_holds_through_an_upgrade_and_a_rollback(last_release, network):
    with gateways(last_release, network) as cluster, contextlib.ExitStack() as stack:
        for port in PORTS:
            stack.enter_context(network.inside.inside(lambda port=port: socket.create_server((INSIDE[0], port))))
        machine = network.gateways[cluster.ids.index(REPLACED)]
        cluster.begin(last_release)
        text = cluster.run(last_release, "wireguard", "add", GUEST, "--allow", f"{INSIDE[0]}:{FIRST}/tcp")
        make_device(network.near).connect(text)
        stack.enter_context(never_trespassing(network))
        check_enforced(cluster, network, last_release, FIRST)
        saved = sh(machine, "nft list ruleset")

        cluster.replace(PRESENT, REPLACED)  # The killed gateway leaves the guest's peer behind an open gate.
        cluster.run(PRESENT, "wireguard", "set", GUEST, "--keepalive", 25)  # It rewrites the entry.
        check_enforced(cluster, network, PRESENT, FIRST)
        assert "raftstore_" not in sh(machine, "nft list tables")
        until(lambda: ":22/udp, which its access list" in cluster.run(PRESENT, "wireguard", "list"), "a drop is shown")
        assert GUEST in cluster.run(last_release, "wireguard", "list")
        assert REPLACED in cluster.run(last_release, "status")

        cluster.run(PRESENT, "wireguard", "set", GUEST, "--allow", f"{INSIDE[0]}:{SECOND}/tcp")
        until(lambda: reached_ports(network) == {SECOND}, "the guest has its second list")
        machine.run("nft", "-f", "-", text=f"flush ruleset\n{saved}")
        until(lambda: reached_ports(network) == {SECOND}, "the saved list is gone")

        cluster.replace(last_release, REPLACED)  # Its device keeps the filter for the second list.
        check_enforced(cluster, network, last_release, SECOND)
        cluster.run(last_release, "wireguard", "set", GUEST, "--allow", f"{INSIDE[0]}:{FIRST}/tcp")
        until(lambda: reached_ports(network) == {FIRST}, "the guest has its first list again")
        check_enforced(cluster, network, PRESENT, FIRST)
        assert "DROPPED" not in cluster.run(PRESENT, "wireguard", "list")

        cluster.replace(PRESENT, REPLACED)  # That filter is still there, and must not come back to life.
        check_enforced(cluster, network, PRESENT, FIRST)
