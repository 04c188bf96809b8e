"""Gateways compare their keys and settings with each other and with what the clients expect."""

from dataclasses import fields, replace
from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from raftstore.config import WireguardTable
from raftstore.manage.errors import RefusedError
from raftstore.manage.wireguard.server_key import check_server_key
from raftstore.ownership.gateway_reports import GATEWAYS, Fitness, GatewayReport
from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.comparison import Comparison
from raftstore.wireguard.shared_settings import LOCAL_KEYS
from tests.wireguard.remote import some_key

KEY, OTHER_KEY = some_key(), some_key()
SETTINGS = WireguardTable(address="192.0.2.1", clients=("10.8.0.0/24", "fd08::/64"))
TERMS = {
    "address": "192.0.2.2",
    "port": 51821,
    "clients": ("10.8.0.0/24",),
    "networks": ("10.0.0.0/24",),
    "mtu": 1380,
    "mode": "floating",
    "tunnel_addresses": ("10.8.0.1",),
    "masquerade": True,
    "health_port": 8080,
}


def clients_expecting(*keys):
    return {f"c{number}": ClientEntry(some_key(), (), key).pack() for number, key in enumerate(keys)}


def compared(*others, public_key=KEY, entries=None, lans=(), is_idle=True, **keys):
    """Return a gateway's comparison and its report, given these reports from the others."""
    reports = {f"vpn-{number}": report for number, report in enumerate(others, 2)}
    store = SimpleNamespace(reports_of_others=lambda: reports)
    comparison = Comparison(store, replace(SETTINGS, **keys))
    comparison.poll(public_key, entries or {}, lans, is_idle=is_idle)
    entry = GatewayReport("run", terms=comparison.terms).encode()
    return comparison, GatewayReport.read(Table(1, {GATEWAYS + "vpn-1": entry}), "vpn-1")


def report(**keys):
    return compared(**keys)[1]


def test_each_key_of_the_table_is_shared_or_local():
    assert {field.name for field in fields(WireguardTable)} - LOCAL_KEYS == TERMS.keys()


@pytest.mark.parametrize(
    ("networks", "differs_in"), [(("10.0.0.0/24",), ["dns"]), (("10.0.0.0/8",), []), ((), [])], ids=range(3)
)
def test_dns_servers_must_agree_only_outside_the_networks(networks, differs_in):
    comparison, _ = compared(report(networks=networks), networks=networks, dns=("10.1.0.53", "example.org"))
    assert comparison.status["differs_in"] == differs_in


@pytest.mark.parametrize("name", TERMS)
def test_both_gateways_name_a_difference_and_stay_fit(name):
    changed = {name: TERMS[name]}
    for comparison, _ in (compared(report(**changed)), compared(report(), **changed)):
        assert comparison.status["differs_in"] == [name]
        assert [warning.partition(";")[0] for warning in comparison.warnings] == [
            f"wireguard.{name} differs from the one on vpn-2"
        ]
        assert comparison.fault is None


def test_local_keys_the_order_of_lists_and_other_releases_do_not_count_as_differences():
    local = {"key": "/k", "device": "wg7", "outer": "a", "inner": "b", "endpoint": "x:1", "health_address": "10.0.0.9"}
    later = report()._replace(terms=f"{report().terms} unknown=1 what")
    comparison, _ = compared(report(**local, clients=SETTINGS.clients[::-1]), GatewayReport("earlier"), later)
    assert (comparison.fault, comparison.warnings, comparison.status["differs_in"]) == (None, [], [])


def test_a_majority_makes_only_an_idle_gateway_doubtful():
    assert compared(report(), report(), port=1)[0].fault.rank is Fitness.DOUBTFUL
    assert compared(report(), report(), port=1, is_idle=False)[0].fault is None
    assert compared(report(), report(port=1))[0].fault is None


def test_the_clients_decide_which_key_is_right():
    def problem(*expected):
        damaged = {"a": b"{", "b": b"[]", "c": b'{"server_key": []}'}
        wrong = report(public_key=OTHER_KEY)
        return compared(wrong, wrong, entries=clients_expecting(*expected) | damaged)[0].fault

    assert problem() is problem(KEY) is problem(KEY, OTHER_KEY) is None
    assert problem(OTHER_KEY).rank is Fitness.UNABLE
    assert problem(KEY, OTHER_KEY, OTHER_KEY).rank is Fitness.DOUBTFUL
    assert "2 clients of 3" in problem(KEY, OTHER_KEY, OTHER_KEY).why


def test_the_shared_settings_leave_room_in_a_report():
    networks = [ip_network(f"10.{number}.0.0/16") for number in range(200)]
    lans = [SimpleNamespace(network=network, is_forwarded=lambda: True) for network in networks]
    assert len(report(lans=lans, networks=tuple(map(str, networks))).terms) <= 250


def test_a_lan_that_clients_reach_only_through_another_gateway_is_named(lone):
    gateway = lone.first
    gateway.sh("ip link add eth2 up type veth peer name plug; ip address add 192.168.30.1/24 dev eth2")

    def look(*others):
        return gateway.host.inside(lambda: compared(*others, lans=gateway.path._path.lans))

    gateway.start(networks=("192.168.30.0/24",))
    forwards = look()[1]
    assert look(forwards)[0].warnings == []
    gateway.start(networks=())
    [warning] = look(forwards)[0].warnings
    assert "192.168.30.0/24 through vpn-2" in warning and "eth2" in warning and "wireguard.networks" in warning
    assert look(look()[1])[0].warnings == []


def is_accepted(key, keys, *expected, reported=None):
    """Return whether `add` accepts this key. Gateways return these `keys`, and an unreachable one has `reported`."""
    leases = [{"node": "far", "live": True}, {"node": "dead", "live": False}]
    statuses = {f"vpn-{n}": {"nodes": [], "settings": {"public_key": each}} for n, each in enumerate(keys)}
    entries = {CLIENTS + name: entry for name, entry in clients_expecting(*expected).items()}
    entries[GATEWAYS + "dead"] = report(public_key=key).encode()
    if reported:
        entries[GATEWAYS + "far"] = report(public_key=reported).encode()
    try:
        check_server_key(SETTINGS, key, {"witness": {"nodes": leases}, **statuses}, Table(1, entries))
    except RefusedError:
        return False
    return True


def test_clients_are_added_only_for_the_key_of_the_gateways():
    assert is_accepted(KEY, [])
    assert is_accepted(KEY, [KEY, KEY], OTHER_KEY)  # as after a change of the key
    assert not is_accepted(KEY, [OTHER_KEY], KEY)
    assert not is_accepted(KEY, [], reported=OTHER_KEY)
    assert is_accepted(KEY, [KEY, OTHER_KEY, OTHER_KEY], KEY)
    assert not is_accepted(OTHER_KEY, [KEY, OTHER_KEY, OTHER_KEY], KEY)
