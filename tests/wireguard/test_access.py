"""A stock client reaches only what it was given, and only for as long, at gateways that are each a `raftstore run`."""

import asyncio
import contextlib
import os
import re
import signal
from functools import partial

import pytest

from jepsen_like.tunnel.user import received, udp, why_no_laboratory
from raftstore.testing.devices import make_device
from tests.wireguard.example_network import SERVERS, VIRTUAL_IP
from tests.wireguard.rig import sh
from tests.wireguard.running_network import PATIENCE_S, RunningNetwork

pytestmark = pytest.mark.real_clock

KEYS = {
    "address": VIRTUAL_IP,
    "outer": "eth0",
    "inner": "eth0",
    "clients": ["10.8.0.0/24", "fd00:8::/64"],
    "networks": list(SERVERS.values()),
    "masquerade": True,
}
LISTED = ",".join(SERVERS.values())
UNLISTED = {4: "192.0.2.81", 6: "2001:db8::81"}


@pytest.fixture
def net(tmp_path):
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        made = RunningNetwork(stack, tmp_path, 2)
        sh(made.router, "; ".join(f"ip address add {address} dev lo" for address in UNLISTED.values()))
        made.device = make_device(made.client)
        stack.callback(made.device.remove)
        yield made


def command(net, *words):
    result = net.command("wireguard", *words)
    assert result.exit_code == 0, result.output
    return result.stdout


def connect(net, text):
    """Connect with a file to which the client has added the hosts that it was not given. Returns its addresses."""
    net.device.connect(text.replace("AllowedIPs = ", f"AllowedIPs = {UNLISTED[4]}, {UNLISTED[6]}, "))
    return dict(zip((4, 6), re.search("Address = (.*)", text)[1].split(", "), strict=True))


def reaches(net, own, version, host):
    """Send to this host, and then to a listed one until that arrives. The first packet takes the same path."""
    with (
        udp(net.client, own[version]) as near,
        udp(net.router, host) as far,
        udp(net.router, SERVERS[version]) as listed,
    ):

        def has_arrived():
            for receiver in (far, listed):
                near.sendto(b"hello", receiver.getsockname())
            return received(listed)

        net.wait(has_arrived)
        net.wait(has_arrived)
        return bool(received(far))


def reached(net, own):
    return [host for version, host in UNLISTED.items() if reaches(net, own, version, host)]


@pytest.mark.parametrize("mode", ["floating", "shared", "balanced"])
def test_a_client_cannot_widen_its_own_access(net, mode):
    net.start(**KEYS, mode=mode)
    if mode == "balanced":
        sh(net.router, f"ip route add {VIRTUAL_IP} via 10.0.0.1")
    net.wait_until_proven()  # The probes go to hosts outside `networks`.
    own = connect(net, command(net, "add", "contractor"))
    assert reached(net, own) == []

    command(net, "client-settings", "--network", f"{LISTED},{UNLISTED[4]}")
    net.wait(lambda: reached(net, own) == [UNLISTED[4]])
    command(net, "client-settings", "--network", LISTED, "--dns", UNLISTED[6])
    net.wait(lambda: reached(net, own) == [UNLISTED[6]])

    [owner] = [name for name in net.machines if net.status_of(name)["client_counts"]["connected"]]
    if mode == "balanced":
        sh(net.router, f"ip route replace {VIRTUAL_IP} via 10.0.0.2")
    net.nodes.kill(owner)
    assert reached(net, own) == [UNLISTED[6]]


def test_the_list_of_clients_says_why_one_gets_nowhere(net):
    net.start(**KEYS, mode="floating")
    net.wait_until_proven()
    own = connect(net, command(net, "add", "contractor"))

    def is_explained(destination, cause):
        assert not reaches(net, own, 4, UNLISTED[4])
        return re.search(rf"ago to {destination}:\d+/udp, which {cause} does not allow", command(net, "list"))

    net.wait(lambda: is_explained(UNLISTED[4], "`networks`"))
    command(net, "set", "contractor", "--allow", LISTED)
    net.wait(lambda: is_explained(UNLISTED[4], "its access list"))
    holder, standby = net.holder_and_standby()
    net.wait(lambda: all(net.status_of(holder)["dropped_packets"][cause] for cause in ("networks", "access_list")))
    assert not any(net.status_of(standby)["dropped_packets"].values())  # Probes go to hosts outside `networks`.
    assert net.command("status").exit_code == 0


def test_a_stopped_gateway_keeps_enforcing_networks(net):
    net.start(**KEYS, mode="floating")
    _, standby = net.holder_and_standby()
    own = connect(net, command(net, "add", "contractor"))
    command(net, "client-settings", "--network", f"{LISTED},{UNLISTED[4]}")
    os.kill(net.nodes.pids()[standby], signal.SIGTERM)
    asyncio.run(net.nodes.wait_ended(standby, PATIENCE_S))
    assert " pref 3 " in net.machines[standby].sh("tc filter show dev wg0 ingress")
    net.nodes.start(standby)
    net.wait_until_proven()
    net.move_to(standby)
    assert reached(net, own) == [UNLISTED[4]]


def test_narrowed_networks_hold_at_a_gateway_that_was_down_meanwhile(net):
    net.start(**KEYS | {"networks": [*SERVERS.values(), *UNLISTED.values()]}, mode="floating")
    _, standby = net.holder_and_standby()
    text = command(net, "add", "contractor")
    own = connect(net, re.sub("AllowedIPs = .*", "AllowedIPs = " + ", ".join(SERVERS.values()), text))
    assert reached(net, own) == list(UNLISTED.values())
    net.nodes.kill(standby)
    command(net, "client-settings", "--network", LISTED)
    net.wait(lambda: reached(net, own) == [])
    net.nodes.start(standby)
    net.wait_until_proven()
    net.move_to(standby)
    assert reached(net, own) == []

    filters = partial(net.machines[standby].sh, "tc filter show dev wg0 ingress pref 3")
    narrow = filters()
    os.kill(net.nodes.pids()[standby], signal.SIGTERM)
    asyncio.run(net.nodes.wait_ended(standby, PATIENCE_S))
    assert filters() == narrow


def test_a_stolen_file_stays_useless(net):
    net.start(**KEYS, mode="floating")
    holder, _ = net.holder_and_standby()
    peers = partial(net.machines[holder].sh, "wg show wg0 dump")
    stolen = command(net, "add", "tablet", "--preshared-key")
    own = connect(net, stolen)
    assert reached(net, own) == []
    old_file = net.nodes.directory / "wg0.conf"
    old_file.write_text(command(net, "export"))
    secret = re.search("PresharedKey = (.*)", stolen)[1]
    key = sh(net.client, "wg show wg0 public-key").strip()
    assert secret in peers() and key in peers()

    replaced = command(net, "set", "tablet", "--new-key")
    net.wait(lambda: re.search("PresharedKey = (.*)", replaced)[1] in peers() and secret not in peers())
    command(net, "remove", "tablet")
    assert net.command("wireguard", "import", str(old_file)).exit_code == 6
    guest = command(net, "add", "guest")
    assert "Address = 10.8.0.2, fd00:8::2\n" in guest
    net.wait(lambda: "10.8.0.2/32" in peers())
    assert key not in peers()


def test_a_full_tunnel_carries_ipv6(net):
    net.start(**KEYS | {"networks": ["0.0.0.0/0"]}, mode="floating")
    net.holder_and_standby()
    sh(net.client, f"ip route add {VIRTUAL_IP} via 198.51.100.1; ip route del default")  # instead of wg-quick's rules
    sh(net.client, "ip address add 2001:db8:7::2/64 dev eth0; ip route add default via 2001:db8:7::1 metric 2000")
    net.device.connect(command(net, "add", "laptop"))
    assert "dev wg0" in sh(net.client, f"ip route get {UNLISTED[6]}")
    assert reaches(net, {6: "fd00:8::1"}, 6, UNLISTED[6])
