"""No command gives a client the address of a node, a router or an imported peer, in whatever order they are added."""

import re
from ipaddress import ip_address, ip_network

import pytest

from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.cli.wireguard_rig import SERVER, SERVER_KEY, edit_table, entries


def name_a_node(cluster):
    cluster.path.write_text(cluster.path.read_text().replace("127.0.0.1:7403", "gateway.example:7403"))


def tell_of_routers(cluster, monkeypatch, routers):
    status = cluster.nodes["vpn-2"].status
    monkeypatch.setattr(cluster.nodes["vpn-2"], "status", lambda: status() | {"routers": routers})


def added(cluster, name, *options):
    result = cluster.run("wireguard", "add", name, *options)
    assert result.exit_code == 0, result.output
    return entries(cluster)[name].addresses


def refusal(cluster, *arguments):
    result = cluster.run(*arguments)
    assert result.exit_code != 0, result.output
    return " ".join(result.stderr.split())


def import_peers(cluster, *allowed_ips):
    """Import peers with the names p0, p1 and so on. The same call always produces the same keys."""
    keys = (public_key(f"{'A' * 4}{chr(66 + n)}{'A' * 38}=") for n in range(len(allowed_ips)))
    peers = (f"[Peer]\n# p{n}\nPublicKey = {key}\nAllowedIPs = {allowed_ips[n]}\n" for n, key in enumerate(keys))
    file = cluster.path.with_name("wg0.conf")
    file.write_text(f"[Interface]\nPrivateKey = {SERVER_KEY}\n{''.join(peers)}")
    return cluster.run("wireguard", "import", str(file))


def test_no_client_gets_the_address_of_a_node_with_a_host_name(gateways, addresses):
    name_a_node(gateways)
    addresses.append("10.0.0.9")
    assert added(gateways, "alice") == ("10.0.0.10",)
    assert "the address of node vpn-3" in refusal(gateways, "wireguard", "add", "bob", "--address", "10.0.0.9")
    assert "the address of node vpn-3" in refusal(gateways, "wireguard", "add", "bob", "--network", "10.0.0.8/31")
    assert "node vpn-3" in import_peers(gateways, "10.0.0.9/32", "10.0.0.11/32").output
    assert entries(gateways).keys() == {"alice", "p1"}

    gateways.run("wireguard", "disable", "alice")
    addresses[0] = "10.0.0.10"
    assert "the address of node vpn-3" in refusal(gateways, "wireguard", "enable", "alice")


def test_a_failing_name_server_does_not_block_add(gateways, addresses):
    name_a_node(gateways)
    assert added(gateways, "alice") == ("10.0.0.9",)


def test_no_client_gets_the_address_of_a_router_unless_it_is_that_site(gateways, monkeypatch):
    tell_of_routers(gateways, monkeypatch, {"10.0.0.9": ["0.0.0.0/0"], "10.0.0.10": ["172.16.7.0/24"]})
    assert added(gateways, "alice") == ("10.0.0.11",)
    site = ("--network", "172.16.7.0/24")
    assert "router for 0.0.0.0/0" in refusal(gateways, "wireguard", "add", "bob", "--address", "10.0.0.9", *site)
    assert "router for 172.16.7.0/24" in refusal(gateways, "wireguard", "add", "bob", "--address", "10.0.0.10")
    assert added(gateways, "north", "--address", "10.0.0.10", *site) == ("10.0.0.10",)


@pytest.mark.parametrize("command", [("add", "vpn-4"), ("update", "vpn-3", "--address"), ("replace", "vpn-3", "vpn-4")])
@pytest.mark.parametrize(("host", "resolved"), [("192.168.7.9", "192.168.7.9"), ("gateway.example", "10.0.0.9")])
def test_no_node_gets_an_address_that_a_client_covers(gateways, addresses, command, host, resolved):
    added(gateways, "north", "--network", "192.168.7.0/24")
    addresses.append(resolved)
    before = gateways.maps[-1], gateways.path.read_text()
    said = refusal(gateways, "member", *command, f"{host}:7400")
    assert f"cannot have the address {resolved}" in said and "wireguard remove north" in said
    assert (gateways.maps[-1], gateways.path.read_text()) == before


def test_add_avoids_a_peer_written_with_the_prefix_length_of_the_range(gateways):
    assert import_peers(gateways, "10.0.0.9/29").exit_code == 0
    assert added(gateways, "alice") == ("10.0.0.10",)


def test_the_address_written_for_an_imported_peer_is_reserved(gateways):
    peers = ("10.0.0.9/29", "10.0.0.10/29, 192.168.7.1/24", "10.0.0.13/30", "10.0.0.13/32")
    for _ in range(2):  # The second import finds them all present.
        assert import_peers(gateways, *peers).exit_code == 0
    assert {name: (entry.addresses, entry.networks) for name, entry in entries(gateways).items()} == {
        "p0": (("10.0.0.9",), ()),
        "p1": (("10.0.0.10",), ("10.0.0.8/29", "192.168.7.0/24")),
        "p2": ((), ("10.0.0.12/30",)),
        "p3": (("10.0.0.13",), ()),
    }
    assert added(gateways, "alice") == ("10.0.0.11",)


def test_add_asks_for_an_address_if_a_peer_may_have_any(gateways):
    """Released versions stored such an entry for 10.0.0.9/29."""
    entry = ClientEntry(public_key(new_key()), (), SERVER, networks=("10.0.0.8/29",))
    node = gateways.nodes["vpn-1"]
    gateways.on_loop(node.change_table(node.shared_table.version, {CLIENTS + "phone": entry.pack()}))
    said = refusal(gateways, "wireguard", "add", "alice")
    assert "10.0.0.8/29 of phone covers the range" in said and "--address" in said
    assert added(gateways, "alice", "--address", "10.0.0.12") == ("10.0.0.12",)


@pytest.mark.parametrize("endpoint", ["10.0.0.100", "gateway.example"])
def test_no_file_routes_its_endpoint_into_the_tunnel(gateways, addresses, endpoint):
    edit_table(gateways, f'endpoint = "{endpoint}"')
    addresses.append("10.0.0.100")
    for command in ("add", "show"):
        [line] = re.findall("AllowedIPs = (.*)", gateways.run("wireguard", command, "alice").stdout)
        reached = {host for text in line.split(", ") for host in ip_network(text)}
        assert reached == set(ip_network("10.0.0.0/24")) - {ip_address("10.0.0.100")}
