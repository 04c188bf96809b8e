"""Which clients may join a table, and in which form they are stored."""

import pytest

from raftstore.config import ClusterConfig
from raftstore.errors import InvalidArgument
from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, ClientEntry, printable
from raftstore.wireguard.clients.keys import new_key
from raftstore.wireguard.clients.roster import Roster, free_addresses

SERVER, ALICE, BOB, NEW = (new_key() for _ in range(4))
TABLE = {
    CLIENTS + "alice": ClientEntry(ALICE, ("10.8.0.2",), SERVER, networks=("192.168.7.0/24",)).pack(),
    DISABLED + "bob": ClientEntry(BOB, ("10.8.0.3",), SERVER, networks=("10.8.0.4/30",)).pack(),
}
CAROL = ClientEntry(NEW, ("10.8.0.99",), SERVER)


@pytest.fixture
def roster():
    nodes = [{"id": f"vpn-{number}", "peer": f"10.0.0.{number}:7400"} for number in (1, 2, 3)]
    gateways = {"address": "198.51.100.10", "clients": ["10.8.0.0/24"], "tunnel_addresses": ["10.8.0.1"]}
    data = {"cluster": "test", "strategy": "shared", "node": nodes, "wireguard": gateways}
    return Roster(TABLE, ClusterConfig.from_dict(data))


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"key": ALICE}, "alice already has this key"),
        ({"key": BOB}, "bob (disabled) already has this key"),
        ({"key": SERVER}, "this is the gateways' key"),
        ({"key": "secret"}, "44 characters"),
        ({"addresses": ()}, "needs an address or a network"),
        ({"addresses": ("10.8.0.1",)}, "10.8.0.1 is taken by the gateways in the tunnel"),
        ({"addresses": ("10.8.0.3/32",)}, "10.8.0.3 is taken by bob (disabled)"),
        ({"addresses": ("10.9.0.1",)}, "outside 10.8.0.0/24"),
        ({"addresses": ("fe80::1",)}, "overlaps fe80::/10"),
        ({"addresses": ("alice",)}, "'alice' is not an IP address"),
        ({"addresses": ("fd00::8:5%eth0",)}, "is not an IP address"),  # `wg` would refuse it, and all other clients.
        ({"networks": ("10.8.0.2",)}, "10.8.0.2/32 is taken by alice"),
        ({"networks": ("192.168.7.9/24",)}, "192.168.7.0/24 is taken by alice"),
        ({"networks": ("::/0",)}, "is a default route"),
        ({"networks": ("128.0.0.0/1",)}, "is a default route"),
        ({"networks": ("2000::/3",)}, "would override the default route"),
        ({"networks": ("10.0.0.0/16",)}, "contains 10.0.0.1, the address of node vpn-1"),
        ({"networks": ("198.51.100.0/24",)}, "the address of all gateways"),
        ({"networks": ("fd00::%eth0/64",)}, "is not a network"),
        ({"networks": tuple(f"172.16.{number}.0/24" for number in range(60))}, "the limit is 1024"),
        ({"label": "x" * 201}, "the limit is 200"),
        ({"label": "caf\udce9"}, "not valid UTF-8"),
        ({"endpoint": "site.example.org"}, "the host or the port is missing"),
        ({"endpoint": "[fe80::1%a\nb]:51820"}, "cannot be used"),
        ({"endpoint": "172.16.0.1:51820", "networks": ("172.16.0.0/24",)}, "would be routed through itself"),
        ({"keepalive": 65_536}, "use 1 to 65535 seconds"),
        ({"keepalive": -1}, "use 1 to 65535 seconds"),
    ],
)
def test_a_refused_client_gets_a_reason_and_reserves_nothing(roster, fields, problem):
    with pytest.raises(InvalidArgument) as refusal:
        roster.admit("carol", CAROL._replace(**fields))
    assert problem in str(refusal.value)
    assert roster.admit("carol", CAROL) == CAROL


def test_an_admitted_client_counts_like_those_in_the_table(roster):
    roster.admit("carol", CAROL)
    for name in ("alice", "bob", "carol"):
        assert name in roster
        with pytest.raises(InvalidArgument, match="already exists"):
            roster.admit(name, ClientEntry(new_key(), ("10.8.0.100",), SERVER))
    with pytest.raises(InvalidArgument, match="taken by carol"):
        roster.admit("dave", CAROL._replace(key=new_key()))


def test_networks_may_be_nested_and_are_normalized(roster):
    typed = ("192.168.0.1/16", " 192.168.7.128/25", "10.8.0.0/24", "FD00:0::/64", "fd00::/64", "10.8.0.99/32")
    entry = roster.admit("carol", CAROL._replace(networks=typed, endpoint="Site.Example.org:1", keepalive=0, label=""))
    networks = ("192.168.0.0/16", "192.168.7.128/25", "10.8.0.0/24", "fd00::/64")
    assert entry == CAROL._replace(networks=networks, endpoint="site.example.org:1")


def test_a_free_address_belongs_to_no_client(roster):
    assert roster.free_addresses() == ("10.8.0.8",)
    assert free_addresses(["fd00::/48"], ["fd00::/64", "fd00::/32", "fd00:0:0:1::"]) == ("fd00:0:0:1::1",)
    assert free_addresses(["10.0.0.1/32", "10.0.0.2/31"], ["10.0.0.1", "10.0.0.2"]) == ("10.0.0.3",)


def test_a_single_address_outside_the_ranges_is_behind_the_client(roster):
    allowed = ["10.8.0.9/32", "172.16.0.1/32", "172.17.0.1/24"]
    assert roster.split(allowed) == (("10.8.0.9",), ("172.16.0.1/32", "172.17.0.0/24"))
    assert Roster().split(allowed) == (("10.8.0.9", "172.16.0.1"), ("172.17.0.0/24",))


def test_a_damaged_entry_is_named():
    with pytest.raises(CommandError, match="wireguard remove bob"):
        Roster({DISABLED + "bob": CAROL._replace(addresses=("nowhere",)).pack()})


def test_a_label_cannot_control_a_terminal():
    assert printable("Zoë's\x1b[2J\n\u202ephone") == "Zoë's\\x1b[2J\\n\\u202ephone"


@pytest.mark.parametrize("network", ["nowhere", "224.0.0.0/24", "192.168.7.0/24"])
def test_a_network_is_refused_each_time_although_parsing_is_cached(roster, network):
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=network):
            roster.admit("carol", CAROL._replace(networks=(network,)))
