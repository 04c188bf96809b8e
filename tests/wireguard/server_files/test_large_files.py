"""The real `wg-quick` reads the largest files that raftstore writes.

Its time per line is quadratic in the line's length, so bounded lines keep the total time linear.
"""

import io
import os
import shutil
import subprocess
from ipaddress import ip_address, ip_network

import pytest

from raftstore.config import WireguardTable
from raftstore.wireguard.clients.client_file import configuration, qr_code
from raftstore.wireguard.server_files.model import ServerPeer
from raftstore.wireguard.server_files.of_client import read_client_file
from raftstore.wireguard.server_files.writing import wg_quick_file
from tests.wireguard.server_files.scenes import PRIVATE, key, read

LONGEST_LINE = 256
GATEWAYS = WireguardTable(address="203.0.113.10", clients=("10.8.0.0/16", "fd00::/64"), tunnel_addresses=("10.8.0.1",))

needs_wg_quick = pytest.mark.skipif(not shutil.which("wg-quick"), reason="not installed: wg-quick")


def clients(count, *firsts):
    """Each client has one address after each of `firsts`."""
    return [
        ServerPeer(key(n), name=f"c{n}", allowed_ips=[ip_network(ip_address(first) + n) for first in firsts])
        for n in range(count)
    ]


def sites(count):
    return [f"10.{100 + n // 250}.{n % 250}.0/24" for n in range(count)]


def laptop(networks):
    return configuration(PRIVATE, ["10.8.0.2"], server_key=key(1), endpoint="203.0.113.10:51820", networks=networks)


def assert_short_lines(text):
    assert max(map(len, text.splitlines())) <= LONGEST_LINE


def values_of(name, text):
    return [line.removeprefix(f"{name} = ") for line in text.splitlines() if line.startswith(f"{name} = ")]


def allowed_in(text):
    return [item for value in values_of("AllowedIPs", text) for item in value.split(", ")]


def stripped(text, directory):
    """Return what `wg-quick` passes to `wg`.

    It parses as for `up` and `down`, and would call sudo if it were not root.
    """
    path = directory / "wg0.conf"
    path.touch(0o600)
    path.write_text(text)
    as_root = [] if os.getuid() == 0 else ["unshare", "--map-root-user"]
    return subprocess.run([*as_root, "wg-quick", "strip", path], capture_output=True, text=True, check=True).stdout


@pytest.mark.real_clock
@needs_wg_quick
@pytest.mark.timeout(900)
def test_wg_quick_reads_an_export_of_10_000_clients(tmp_path):
    peers = clients(10_000, "10.8.0.2")
    text = wg_quick_file(GATEWAYS, PRIVATE, peers)
    assert_short_lines(text)
    for_wg = stripped(text, tmp_path)
    assert values_of("PublicKey", for_wg) == [peer.public_key for peer in peers]
    assert allowed_in(for_wg) == [str(peer.allowed_ips[0]) for peer in peers]


@needs_wg_quick
def test_wg_quick_and_probe_read_the_file_of_a_client_with_1_000_sites(tmp_path):
    networks = sites(1_000)
    text = laptop(networks)
    assert_short_lines(text)
    assert allowed_in(stripped(text, tmp_path)) == networks
    assert list(map(str, read_client_file(io.BytesIO(text.encode())).allowed_ips)) == networks


@pytest.mark.parametrize(("hook", "verb"), [("PostUp", "replace"), ("PostDown", "del")])
def test_the_hooks_name_each_address_once(hook, verb):
    peers = clients(200, "10.8.0.2", "fd00::1111:2222:3333:4444")
    text = wg_quick_file(GATEWAYS, PRIVATE, peers)
    assert_short_lines(text)
    script = "\n".join(["ip() { cat; }", *(line for line in values_of(hook, text) if "neigh" in line)])
    given = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True).stdout
    addresses = [network.network_address for peer in peers for network in peer.allowed_ips]
    assert given.splitlines() == [f"neigh {verb} proxy {address} dev eth1" for address in addresses]


@pytest.mark.parametrize("is_disabled", [False, True])
def test_import_reads_a_site_with_many_networks(is_disabled):
    site = ServerPeer(key(2), name="north", allowed_ips=list(map(ip_network, sites(50))), is_disabled=is_disabled)
    text = wg_quick_file(GATEWAYS, PRIVATE, [site])
    assert max(len(line.removeprefix("#[disabled] ")) for line in text.splitlines()) <= LONGEST_LINE
    assert read(text).peers == [site]


def test_the_warnings_of_an_import_do_not_grow_with_the_export():
    few, many = (read(wg_quick_file(GATEWAYS, PRIVATE, clients(count, "10.8.0.2"))) for count in (1, 300))
    assert len(many.notes) == len(few.notes)


def test_a_file_that_fits_into_a_qr_code_keeps_its_one_line():
    """Repeated keys would take up space in the code, and an importer that reads each key once would lose networks."""
    text = laptop(sites(165))
    assert len(values_of("AllowedIPs", text)) == 1
    assert qr_code(text)
