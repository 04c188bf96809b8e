"""A gateway counts the packets that it refuses, for the client that has sent them."""

import logging
from ipaddress import ip_network

import pytest

from jepsen_like.tunnel.user import User, received, udp
from raftstore.gate import FOR_GOOD
from raftstore.node.http.gateway_metrics import gateway_metrics
from raftstore.testing.network import INSIDE, PORT, SHARED
from raftstore.testing.waiting import wait_until
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

BEYOND = ("10.20.0.77", "fd02::77")  # in the LAN, but not in `networks`
SITE = "172.16.7.0/24"


class Scene:
    """One gateway whose `networks` has only the inside host, and one stock client with a site."""

    def __init__(self, site, *, has_gate):
        self.net = site.net
        self.gateway = gateway = site.first
        gateway.has_gate = has_gate
        gateway.start()
        if has_gate:
            gateway.gate.open_until(FOR_GOOD)
        self.user = site.add(site._stack, User(site.net, site.net.near))
        self.serve()
        self.allow(*INSIDE)
        self.user.connect(f"{SHARED[0]}:{PORT}")
        self.watch = gateway.path._drops

    def serve(self, *allow):
        self.gateway.run(self.gateway.serve(self.user.entry._replace(networks=(SITE,), allow=allow)))

    def allow(self, *networks):
        guard = self.gateway.path._guard
        guard._destinations = frozenset(map(ip_network, networks))  # Its node never runs, so it finds none itself.
        self.gateway.run(guard._limit_destinations())

    def send(self, source, destination, count):
        """Return once the gateway has dealt with these packets."""
        version = ":" in source
        with udp(self.net.near, source) as stray, udp(self.net.near, self.user.addresses[version]) as near:
            for _ in range(count):
                stray.sendto(b"?", (destination, 22))
            with udp(self.net.inside, INSIDE[version]) as far:
                near.sendto(b"!", far.getsockname())
                wait_until(lambda: received(far))

    def report(self):
        self.gateway.run(self.watch.poll())
        notes = self.gateway.path._installed.clients[self.user.key].notes
        last = notes.get("last_dropped", {})
        return notes.get("dropped_packets"), last.get("destination"), last.get("cause")


def test_each_dropped_packet_counts_once_with_its_cause(lone):
    scene = Scene(lone, has_gate=True)
    assert scene.report() == (None, None, None)
    scene.send(scene.user.addresses[0], BEYOND[0], 3)
    assert scene.report() == (3, "10.20.0.77:22/udp", "networks")
    scene.serve(*INSIDE)
    scene.send(scene.user.addresses[1], BEYOND[1], 4)
    assert scene.report() == (4, "[fd02::77]:22/udp", "access_list")
    scene.send(scene.user.addresses[1], BEYOND[1], 1)
    assert scene.report()[0] == 5
    metrics = gateway_metrics({"fitness": "healthy", "dropped_packets": scene.watch.totals})
    [samples] = (metric.samples for metric in metrics if metric.name == "raftstore_gateway_dropped_packets")
    counts = {sample.labels["cause"]: sample.value for sample in samples}
    assert counts == {"networks": 3, "access_list": 5, "metadata": 0}


def test_the_packets_of_a_site_count_for_its_client(lone):
    scene = Scene(lone, has_gate=True)
    sh(lone.net.near, "ip address add 172.16.7.9 dev lo")
    scene.send("172.16.7.9", BEYOND[0], 2)
    assert scene.report() == (2, "10.20.0.77:22/udp", "networks")


def test_the_counter_follows_the_allowed_networks_after_its_removal(lone):
    scene = Scene(lone, has_gate=True)
    scene.allow(*INSIDE, BEYOND[0])
    scene.gateway.sh("tc filter del dev wg0 ingress prio 2")
    scene.gateway.restore()
    scene.send(scene.user.addresses[0], BEYOND[0], 2)
    scene.send(scene.user.addresses[1], BEYOND[1], 1)
    assert scene.report() == (1, "[fd02::77]:22/udp", "networks")


def test_a_counter_that_cannot_be_attached_costs_only_a_line_in_the_log(lone, caplog):
    scene = Scene(lone, has_gate=True)
    scene.gateway.sh("tc filter del dev wg0 ingress prio 2")
    scene.gateway.sh("tc filter add dev wg0 ingress prio 2 protocol ip bpf da bytecode '1,6 0 0 4294967295'")
    for _ in range(2):
        scene.gateway.restore()
    assert caplog.text.count("cannot count the packets") == 1
    assert scene.gateway.problem() is None


def test_a_gateway_without_a_gate_knows_the_total(lone, caplog):
    caplog.set_level(logging.INFO, "raftstore.gateway")
    scene = Scene(lone, has_gate=False)
    scene.send(scene.user.addresses[0], BEYOND[0], 3)
    scene.gateway.run(scene.watch.poll_total())
    assert scene.watch.totals["networks"] == 3
    assert "has dropped 3 packets that `networks` does not allow" in caplog.text
