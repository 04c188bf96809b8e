"""A plain server that the real `wg-quick` starts from an export limits its clients as the gateways do."""

import contextlib
import shutil
from ipaddress import ip_network

import pytest

from jepsen_like.tunnel.user import received, udp, why_no_laboratory
from raftstore.config import WireguardTable
from raftstore.system.programs import CommandError
from raftstore.testing.devices import make_device
from raftstore.testing.network import GatewayNetwork
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.client_file import configuration
from raftstore.wireguard.clients.file_settings import NETWORKS
from raftstore.wireguard.clients.keys import public_key
from raftstore.wireguard.kernel.state import MARK
from raftstore.wireguard.server_files.model import ServerPeer
from raftstore.wireguard.server_files.writing import wg_quick_file
from tests.wireguard.rig import sh
from tests.wireguard.server_files.scenes import PRIVATE, key

pytestmark = pytest.mark.real_clock

OWN = ("10.8.0.2", "fd00:8::2")
GATEWAYS = WireguardTable(
    address="203.0.113.1",
    clients=("10.8.0.0/24", "fd00:8::/64"),
    tunnel_addresses=("10.8.0.1",),
    networks=("0.0.0.0/0",),
    dns=("10.0.0.53",),
    masquerade=True,
)
# The server itself has all these addresses, so no packet leaves its network namespace.
WEB = ("10.0.0.20", 443)
SSH = ("10.0.0.20", 22)
DNS = ("10.0.0.53", 53)
BESIDE_DNS = ("10.0.0.53", 22)
TUNNEL = ("10.8.0.1", 22)
LAN_6 = ("fd00:1::20", 22)
INTERNET = ("198.51.100.9", 443)
INTERNET_6 = ("2001:db8::9", 443)
PLACES = {WEB, SSH, DNS, BESIDE_DNS, TUNNEL, LAN_6, INTERNET, INTERNET_6}
GUEST = ("0.0.0.0/0", "10.0.0.20:443", "::/0", "!10.0.0.0/24", "!fd00::/8")


class PlainServer:
    def __init__(self, network, directory):
        self.host = network.gateways[0]
        self.client = network.near
        self.file = directory / "wg0.conf"
        self.host.ip(*{f"address add {address} dev lo" for address, _ in PLACES - {TUNNEL}})
        self.device = make_device(self.client)

    def start(self, allow=(), entries=None, prefixes=OWN):
        peer = ServerPeer(public_key(key(2)), name="guest", allowed_ips=list(map(ip_network, prefixes)), allow=allow)
        text = wg_quick_file(GATEWAYS, PRIVATE, [peer], entries=entries or {})
        self.file.touch(0o600)
        self.file.write_text(text.replace("\n#[restricted] ", "\n"))
        self.wg_quick("up")
        self.connect()

    def wg_quick(self, verb):
        sh(self.host, f"wg-quick {verb} {self.file} > {self.file}.log 2>&1 || {{ cat {self.file}.log >&2; false; }}")

    def connect(self):
        self.device.remove()
        self.device = make_device(self.client)
        server = {"server_key": public_key(PRIVATE), "endpoint": GATEWAYS.public_endpoint}
        self.device.connect(configuration(key(2), OWN, networks={address for address, _ in PLACES}, **server))

    def reached(self):
        """Return the places that get a datagram. The last one goes to the DNS server, which must get it."""
        with contextlib.ExitStack() as stack:
            senders = [stack.enter_context(udp(self.client, source)) for source in OWN]
            receivers = {place: stack.enter_context(udp(self.host, *place)) for place in PLACES}

            def has_arrived():
                for place in sorted(PLACES, key=DNS.__eq__):
                    senders[":" in place[0]].sendto(b"hello", place)
                return received(receivers[DNS])

            wait_until(has_arrived)
            wait_until(has_arrived)
            return {DNS} | {place for place, receiver in receivers.items() if received(receiver)}


@pytest.fixture
def server(tmp_path):
    if why := why_no_laboratory() or (not shutil.which("wg-quick") and "not installed: wg-quick"):
        pytest.skip(why)
    with contextlib.closing(GatewayNetwork(gateways=1)) as network:
        made = PlainServer(network, tmp_path)
        yield made
        sh(made.host, "ip link delete wg0 || true")  # This ends the `wireguard-go` that wg-quick may have started.


@pytest.mark.parametrize("prefixes", [OWN, ("10.8.0.2/31", "fd00:8::/120")], ids=["host", "site"])
def test_a_guest_reaches_the_internet_and_one_port_of_the_lan(server, prefixes):
    server.start(GUEST, prefixes=prefixes)
    assert server.reached() == {DNS, WEB, INTERNET, INTERNET_6}
    server.wg_quick("down")
    assert sh(server.host, "nft list tables") == ""


def test_a_restart_brings_back_a_long_list_after_a_flush(server):
    server.start((*(f"10.0.0.{host}:22/udp" for host in range(8, 21)), "10.0.0.20:443/tcp"))
    server.host.run("nft", "flush", "ruleset")
    server.wg_quick("down")
    server.wg_quick("up")
    server.connect()
    assert server.reached() == {DNS, SSH}


def test_a_client_reaches_only_the_stored_networks(server):
    server.start(entries={NETWORKS: b'{"networks": ["10.0.0.16/28"]}'})
    assert server.reached() == {DNS, BESIDE_DNS, TUNNEL, WEB, SSH}


def test_the_rules_block_the_metadata_services(server):
    server.start()
    assert server.reached() == PLACES
    rules = sh(server.host, "nft list table inet limits-wg0")
    assert all(service in rules for service in ("169.254.169.254", "fd00:42::42", "jump metadata"))


def test_a_saved_ruleset_loads_and_limits_only_the_plain_server(server):
    server.start(GUEST)
    limited = server.reached()
    saved = "flush ruleset\n" + sh(server.host, "nft list ruleset")
    server.host.run("nft", "-f", "-", text=saved)
    assert server.reached() == limited

    server.wg_quick("down")
    server.host.run("nft", "-f", "-", text=saved)
    device = make_device(server.host)  # as a gateway's
    sh(server.host, f"wg-quick strip {server.file} | wg setconf wg0 /dev/stdin")
    server.host.ip("address add 10.8.0.1/24 dev wg0", "link set wg0 up", "route add fd00:8::/64 dev wg0")
    server.connect()
    assert server.reached() == PLACES

    device.remove()
    server.start(("10.0.0.20:22/udp",))
    assert server.reached() == {DNS, SSH}


def test_the_rules_of_a_failed_start_ignore_a_gateway(server):
    """wg-quick runs no `PostDown` line then."""
    server.start(GUEST)
    server.wg_quick("down")
    server.file.write_text(server.file.read_text().replace("\nPostUp", "\nPostUp = false\nPostUp", 1))
    with pytest.raises(CommandError, match="wg-quick up"):
        server.wg_quick("up")
    assert "limits-wg0" in sh(server.host, "nft list tables")
    make_device(server.host)
    sh(server.host, f"wg-quick strip {server.file} | wg setconf wg0 /dev/stdin")
    server.host.ip("address add 10.8.0.1/24 dev wg0", f"link set wg0 up group {MARK}", "route add fd00:8::/64 dev wg0")
    server.connect()
    assert server.reached() == PLACES
