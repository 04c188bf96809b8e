"""The existing VPN of the office, and checks that it still works after a change."""

import asyncio
import contextlib

import pytest

from jepsen_like.tunnel.user import received, udp
from raftstore.manage import Cluster
from raftstore.manage.views import answers
from raftstore.testing.waiting import WaitFailed, wait_until
from raftstore.wireguard.clients.keys import new_key, new_preshared_key, public_key
from tests.systemd.machines import PATIENCE_S, until
from tests.systemd.office import NODES, OLD_ADDRESS, PRINTER, PUBLIC, ROUTER, WEB, Office

KEYS = {name: new_key() for name in ("server", "phone", "site", "lost")}
PRESHARED = {name: new_preshared_key() for name in ("phone", "site", "lost")}
SITE_REACHES = "10.8.0.0/24, 10.0.0.0/24"
NAT = "POSTROUTING -s 10.8.0.0/24,192.168.7.0/24 -o eth0 -j MASQUERADE"
OLD_SERVER = f"""\
[Interface]
PrivateKey = {KEYS["server"]}
Address = 10.8.0.1/24
ListenPort = 51820
PostUp = sysctl -q net.ipv4.ip_forward=1; iptables -t nat -A {NAT}
PostUp = iptables -A FORWARD -i %i -j ACCEPT; iptables -A FORWARD -o %i -j ACCEPT
PostDown = iptables -t nat -D {NAT}
PostDown = iptables -D FORWARD -i %i -j ACCEPT; iptables -D FORWARD -o %i -j ACCEPT

### begin phone ###
[Peer]
PublicKey = {public_key(KEYS["phone"])}
PresharedKey = {PRESHARED["phone"]}
AllowedIPs = 10.8.0.2/32
### end phone ###

### begin lost ###
#[disabled] [Peer]
#[disabled] PublicKey = {public_key(KEYS["lost"])}
#[disabled] PresharedKey = {PRESHARED["lost"]}
#[disabled] AllowedIPs = 10.8.0.4/32
### end lost ###

[Peer]
# north office
PublicKey = {public_key(KEYS["site"])}
PresharedKey = {PRESHARED["site"]}
AllowedIPs = 10.8.0.3/32, 192.168.7.0/24
"""
OLD_CLIENT = """\
[Interface]
PrivateKey = {private}
Address = {address}
DNS = 10.8.0.1

[Peer]
PublicKey = {server}
PresharedKey = {preshared}
Endpoint = {public}:51820
AllowedIPs = {allowed}
PersistentKeepalive = 25
"""


def questions_get_answers(office, server, clients=("phone",)):
    """Wait until all paths work. `server` is the machine that must answer at the tunnel address, if it is known."""
    paths = [(client, server, "10.8.0.1", 53) for client in clients if server is not None]
    paths += [(client, "web", WEB, 443) for client in clients]
    paths += [("phone", "printer", PRINTER, 631), ("printer", "router", ROUTER, 123)]
    senders = {}
    with contextlib.ExitStack() as stack:
        targets = {path[1:] for path in paths}
        listeners = {one: stack.enter_context(udp(office.network_of(one[0]), *one[1:])) for one in targets}
        askers = {path: stack.enter_context(udp(office.network_of(path[0]), "0.0.0.0")) for path in paths}

        def all_are_answered():
            for path in askers.keys() - senders.keys():
                askers[path].sendto(b"?", path[2:])
                listener = listeners[path[1:]]
                for _, sender in received(listener):
                    listener.sendto(sender[0].encode(), sender)
                for answer, _ in received(askers[path]):
                    senders[path] = answer.decode()
            return len(senders) == len(paths)

        with contextlib.suppress(WaitFailed):
            wait_until(all_are_answered, within_s=PATIENCE_S)
    assert set(paths) - senders.keys() == set()
    seen_as = {path[:2]: sender for path, sender in senders.items()}
    assert [seen_as[client, "web"] for client in clients] == [PUBLIC] * len(clients), "it went past the tunnel"
    assert seen_as["phone", "printer"] == "10.8.0.2"
    assert server is None or seen_as["phone", server] == "10.8.0.2"


def start_old_vpn(office):
    office["vpn-1"].start_wg_quick(OLD_SERVER)
    for name, address, allowed in (("phone", "10.8.0.2/32", "0.0.0.0/0"), ("site", "10.8.0.3/24", SITE_REACHES)):
        keys = {"private": KEYS[name], "server": public_key(KEYS["server"]), "preshared": PRESHARED[name]}
        office[name].start_wg_quick(OLD_CLIENT.format(address=address, allowed=allowed, public=PUBLIC, **keys))


def statuses(office):
    """Return the status of each node that responds."""
    machine = office["vpn-1"]
    cluster = Cluster(machine.path("/etc/raftstore/cluster.conf"))
    return answers(machine.host.inside(lambda: asyncio.run(cluster.ask_all())))


def wait_for_gateways(office):
    def are_ready():
        return {name for name, status in statuses(office).items() if status["ready"]} >= {"vpn-1", "vpn-2"}

    until(are_ready, "both gateways are ready")


def make_the_new_address_last(server):
    """The guide describes this step in prose."""
    server.type(f"sed -i 's#={OLD_ADDRESS}/#={NODES['vpn-1']}/#' /etc/systemd/network/eth0.network")


@pytest.fixture
def office(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Office(stack, tmp_path)


def clients_dial_again(office):
    """They would do that on their own after 15 seconds."""
    for name in ("phone", "site"):
        office[name].type("systemctl restart wg-quick@wg0")
