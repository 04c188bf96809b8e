"""After a change to cluster.conf, the kernel state matches that of a fresh machine."""

import pytest

from raftstore.gate.links import pinned_links
from raftstore.testing.devices import make_device
from raftstore.testing.network import CLIENTS, PORT, SHARED
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.wireguard.conftest import made_site
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

PEER = public_key(new_key())
STATE = """
    exec 2>&1
    (ip -brief address; ip rule; ip -6 rule; ip neigh show proxy; ip route show table all; nft list ruleset
    for card in outer inner third; do
        (ip maddress show dev $card | grep 03:bf; tc qdisc show dev $card | grep clsact
        for way in ingress egress; do tc filter show dev $card $way | grep -o 'raftstore-[^:]*'; done) |
        sed "s/^/$card /"
    done
    cd /proc/sys/net; grep . ipv4/conf/*/forwarding ipv6/conf/all/forwarding) |
    sed -E 's/fe80::[^ ]*//; s/@if[0-9]+//; s/metric [0-9]{7,}//' | grep -v -e '^local  ' -e '^anycast'
"""
FORMER = {"mode": "shared", "masquerade": True}
CHANGES = {
    "address": {"address": "203.0.113.101", "mode": "floating"},
    "IP version and port": {"address": SHARED[1], "port": PORT + 1, "masquerade": False},
    "mode and clients": {"mode": "balanced", "clients": ("10.20.64.0/24",)},
    "no address, and inner": {"mode": "balanced", "address": "", "inner": "third"},
    "device and outer": {"device": "wg1", "outer": "third"},
}


def state_after(directory, *configurations):
    with made_site(directory, 1) as site:
        gateway = site.first
        gateway.sh("cd /proc/sys/net; echo 0 > ipv4/ip_forward; echo 0 > ipv6/conf/all/forwarding")
        site.net.add_cable(gateway.host, "third", bridge="outer", port="third-1")
        gateway.sh("ip link set third up; ip address add 192.0.2.1/24 dev third")
        gateway.has_gate = True
        for keys in configurations:
            if "device" in keys:
                if len(configurations) == 1:
                    gateway.device.remove()
                gateway.device = make_device(gateway.host, keys["device"])
            gateway.start(**keys)
            if keys is FORMER:
                gateway.run(gateway.carry(PEER, ("10.20.128.1", "fd02::8:1")))
                if "inner" not in configurations[-1] and "device" not in configurations[-1]:
                    gateway.run(gateway.path.release(PEER))
        gateway.restore()
        assert gateway.host.inside(gateway.gate.is_attached)
        return sorted(" ".join(line.split()) for line in gateway.sh(STATE).splitlines())


@pytest.mark.parametrize("change", CHANGES)
def test_nothing_of_a_previous_configuration_stays(tmp_path, change):
    assert state_after(tmp_path, FORMER, CHANGES[change]) == state_after(tmp_path, FORMER | CHANGES[change])


def test_what_another_gateway_of_the_machine_needs_stays(lone):
    gateway = lone.first
    make_device(gateway.host, "wg9")
    gateway.start(device="wg9", port=PORT + 9, address="203.0.113.109", clients=("10.20.64.0/24",), masquerade=True)
    gateway.run(gateway.carry(PEER, ("10.20.64.1",)))
    gateway.end_process()
    gateway.sh("ip link set wg9 alias raftstore-vpn-9")
    before = set(gateway.sh(STATE.replace(" third", "")).splitlines())
    gateway.start(device="wg0", port=PORT, address=SHARED[0], clients=CLIENTS, inner="outer")
    lost = before - set(gateway.sh(STATE.replace(" third", "")).splitlines())
    assert [line for line in lost if not line.startswith(("lo ", "wg0 ", "ipv"))] == []
    assert "203.0.113.109" in gateway.sh("ip address show dev lo")


def test_the_gate_stays_on_what_could_pass_packets(lone):
    """The node previously guarded another VPN, which is still running."""
    gateway = lone.first
    gateway.has_gate = True
    gateway.start()
    make_device(gateway.host, "wg9")
    gateway.sh("wg set wg9 listen-port 1194; ip link set wg9 up")
    gateway.host.inside(lambda: gateway.gate.attach_tunnel("wg9"))
    for port in (1194, 1195):
        gateway.host.inside(lambda port=port: gateway.gate.attach_port("outer", port))

    def gated_ports():
        gateway.start()
        return [port for port in (1194, 1195) if f"udp-{port}" in sh(gateway.host, "tc filter show dev outer ingress")]

    assert gated_ports() == [1194, 1195] and "tunnel" in gateway.sh("tc filter show dev wg9 ingress")
    gateway.sh("tc qdisc del dev wg9 clsact; rm -f /sys/fs/bpf/raftstore-vpn-1-_*")
    assert gated_ports() == [1194]
    assert "udp-1195" not in {link.use for link in gateway.host.inside(lambda: pinned_links("/sys/fs/bpf"))}
