"""Real gateways whose conntrack table fills up. The limit is the host's, so its sysctls and its drops are imitated."""

import contextlib
import json
import re

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from tests.wireguard.example_network import SERVERS, VIRTUAL_IP
from tests.wireguard.rig import sh
from tests.wireguard.running_network import RunningNetwork

pytestmark = pytest.mark.real_clock

KEYS = {
    "address": VIRTUAL_IP,
    "outer": "eth0",
    "inner": "eth0",
    "clients": ["10.8.0.0/24"],
    "mode": "floating",
    "tunnel_addresses": ["10.8.0.1"],
}
LIMIT = 1_000
SYSCTLS = "/proc/sys/net/netfilter"
RAISE = "sysctl -w net.netfilter.nf_conntrack_max=2000"
# A gateway does not inspect these hooks, so only packets reveal the rules.
DROPS = """table inet full {
    chain arriving { type filter hook prerouting priority 0; ct state new drop; }
    chain leaving { type filter hook output priority 0; icmp type echo-request counter drop; ct state new drop; }
}"""
LOST_PINGS = 15  # A gateway sends one each second, and three in a row are usually a fault.
STATEFUL = "table inet own { chain input { type filter hook input priority 0; ct state invalid drop; }; }"


@pytest.fixture
def net(tmp_path):
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        yield RunningNetwork(stack, tmp_path, 2)


def set_entries(net, name, entries):
    script = f"mountpoint -q {SYSCTLS} || mount -t tmpfs tmpfs {SYSCTLS}; cd {SYSCTLS}"
    sh(net.machines[name].host, f"{script}; echo {LIMIT} >nf_conntrack_max; echo {entries} >n; mv n nf_conntrack_count")


def warnings_of(net, name):
    return " ".join(net.status_of(name).get("warnings", []))


def lost_pings(host):
    return int(re.search(r"packets (\d+)", sh(host, "nft list table inet full"))[1])


@pytest.mark.parametrize("is_holder", [True, False], ids=["holder", "standby"])
def test_a_full_table_is_named_without_a_move(net, is_holder):
    net.start(**KEYS, masquerade=True, health_address=SERVERS[4])
    net.wait_until_proven()
    holder, standby = net.holder_and_standby()
    full = holder if is_holder else standby
    host = net.machines[full].host
    epoch, earlier_alarms = net.status_of(holder)["address"]["epoch"], net.alarms()

    set_entries(net, full, LIMIT)
    host.run("nft", "-f", "-", text=DROPS)
    net.wait(lambda: lost_pings(host) >= LOST_PINGS)
    assert net.status_of(holder).get("address", {}).get("epoch") == epoch
    [alarm] = [line for line in net.alarms() if line not in earlier_alarms]
    assert "the conntrack table is full" in alarm and RAISE in alarm
    assert [net.status_of(name)["conntrack_full"] for name in (holder, standby, "witness")] == [[full]] * 3
    said = " ".join(net.command("status").output.split())
    assert f"The conntrack table of {full} is full" in said and "firewall" not in said
    causes = json.loads(net.command("status", "-o", "json").stdout)["causes"]
    assert causes == (["conntrack_full", "gateway_warns"] if is_holder else ["gateway_warns"])
    if is_holder:
        assert f"raftstore wireguard move --to {standby}" in said
        net.move_to(standby)
        return

    host.run("nft", "delete", "table", "inet", "full")
    set_entries(net, full, 0)
    net.wait(lambda: not warnings_of(net, full))
    net.wait_until_proven()
    assert net.status_of(holder)["address"]["epoch"] == epoch


def test_only_a_gateway_that_tracks_connections_warns(net):
    net.start(**KEYS)
    plain, stateful = net.machines
    for name in net.machines:
        set_entries(net, name, LIMIT * 9 // 10)
    net.machines[stateful].host.run("nft", "-f", "-", text=STATEFUL)
    net.wait(lambda: "nearly full" in warnings_of(net, stateful))
    assert RAISE in warnings_of(net, stateful)
    net.wait_for_steps(stateful, handshake="passes")
    assert "conntrack" not in warnings_of(net, plain)
