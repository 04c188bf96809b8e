"""A gateway's kernel keeps a restricted client to its access list, whatever happens to the rules or the process."""

import contextlib

import pytest

from jepsen_like.tunnel.user import SERVER, User, received, udp
from raftstore.gate import FOR_GOOD, GateError
from raftstore.gate.order import DISPLACEMENTS_MAX
from raftstore.system import bpf
from raftstore.system.programs import CommandError
from raftstore.testing.network import INSIDE, PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.access import access_list
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel import old_access_table
from raftstore.wireguard.kernel.removal import removal_steps
from tests.support.foreign_programs import add_tc_filter, add_tcx_program
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

OPEN, SHUT = 4443, 4022  # UDP ports
WEB = (f"{INSIDE[0]}:{OPEN}/udp", f"[{INSIDE[1]}]:{OPEN}/udp")
GATEWAY = ("10.20.0.1", "fd02::1")
ONLY_WEB = {(INSIDE[0], OPEN), (INSIDE[1], OPEN)}
PLACES = {(address, port) for address in (*INSIDE, *GATEWAY) for port in (OPEN, SHUT)}
# It stands for a table of 0.11.0, with a list that has since been lifted.
OLD_TABLE = f"""table inet raftstore_access-wg0 {{
    chain prerouting {{
        type filter hook prerouting priority raw;
        iifname "wg0" ip daddr {INSIDE[0]} udp dport {OPEN} accept
        iifname "wg0" ip6 daddr {INSIDE[1]} udp dport {OPEN} accept
        iifname "wg0" drop
    }}
}}"""


class Scene:
    """One gateway with an open gate, and one stock client."""

    def __init__(self, site):
        self.net = site.net
        self.gateway = site.first
        self.gateway.has_gate = True
        self.user = site.add(site._stack, User(site.net, site.net.near))
        self.sources = self.user.addresses

    def start(self, **keys):
        self.gateway.start(**keys)
        self.gateway.gate.open_until(FOR_GOOD)

    def connect(self, *allow, **fields):
        self.gateway.run(self.gateway.serve(self.user.entry._replace(**fields)))
        self.user.connect(f"{SHARED[0]}:{PORT}")
        self.serve(*allow, **fields)

    def serve(self, *allow, **fields):
        self.gateway.run(self.gateway.serve(self.user.entry._replace(allow=access_list(allow), **fields)))

    def follow(self, clients):
        self.gateway.path.clients = clients
        self.gateway.path._engine.table.version = 1
        self.gateway.run(self.gateway.path._access.follow())

    def has_filter(self):
        return "-rules:" in self.gateway.sh("tc filter show dev wg0 ingress")

    def load_old_table(self):
        self.gateway.host.run("nft", "-f", "-", text=OLD_TABLE)

    def report_peers(self):
        return self.gateway.run(self.gateway.path.endpoints())

    def reached(self, places=PLACES, size=1):
        """Return the places that get a datagram. The last one goes to the web server, which must get it."""
        with contextlib.ExitStack() as stack:
            senders = [stack.enter_context(udp(self.net.near, source)) for source in self.sources]
            hosts = {place: self.gateway.host if place[0] in GATEWAY else self.net.inside for place in places}
            receivers = {place: stack.enter_context(udp(host, *place)) for place, host in hosts.items()}
            found = set()

            def has_arrived():
                for place in sorted(places, key=ONLY_WEB.__contains__):
                    senders[":" in place[0]].sendto(bytes(size), place)
                found.update(place for place, receiver in receivers.items() if received(receiver))
                return found >= ONLY_WEB

            wait_until(has_arrived)
            has_arrived()
            return found | {place for place, receiver in receivers.items() if received(receiver)}


@pytest.fixture
def scene(lone):
    return Scene(lone)


@pytest.fixture
def restricted(scene):
    scene.start()
    scene.connect(*WEB)
    return scene


def break_maps(monkeypatch):
    def failing(_entries):
        raise GateError("the kernel refuses eBPF (out of memory)")

    monkeypatch.setattr(bpf.Map, "of_prefixes", failing)


def other_client(address, *allow):
    return ClientEntry(public_key(new_key()), (address,), SERVER, allow=allow)


def test_a_list_covers_ports_ip_versions_and_the_gateway_itself(restricted):
    assert restricted.reached() == ONLY_WEB
    restricted.serve(*WEB, f"{GATEWAY[0]}:4000-4100", f"{INSIDE[0]}:{SHUT}/tcp", f"[{INSIDE[1]}]/udp")
    assert restricted.reached() == ONLY_WEB | {(GATEWAY[0], SHUT), (INSIDE[1], SHUT)}
    restricted.serve(*WEB, "0.0.0.0/0", "[::/0]/icmp")
    assert restricted.reached() == ONLY_WEB | {place for place in PLACES if "." in place[0]}


def test_lifting_the_last_list_leaves_nothing_behind(restricted):
    restricted.serve()
    restricted.follow(restricted.gateway.path.clients)
    assert restricted.reached() == PLACES
    assert not restricted.has_filter()
    assert restricted.gateway.host.inside(restricted.gateway.gate.is_attached)


def test_fragments_follow_their_first_one(restricted):
    assert restricted.reached(size=5_000) == ONLY_WEB


@pytest.mark.parametrize("version", [0, 1])
def test_an_icmp_error_reaches_a_listed_host(restricted, version):
    with udp(restricted.net.inside, INSIDE[version], OPEN) as server:
        server.connect((restricted.sources[version], 9))

        def is_refused():
            with contextlib.suppress(ConnectionRefusedError):
                server.send(b"?")
                return False
            return True

        wait_until(is_refused)


def test_the_dns_servers_are_open_on_their_port_only(scene):
    scene.start(dns=(GATEWAY[0], "example.org"))
    scene.connect(*WEB)
    scene.follow(scene.gateway.path.clients)
    assert scene.reached(PLACES | {(GATEWAY[0], 53), (INSIDE[0], 53)}) == ONLY_WEB | {(GATEWAY[0], 53)}


def test_only_a_destination_within_the_clients_range_covers_other_clients(scene):
    neighbour = ("10.20.128.77", SHUT)
    sh(scene.net.inside, f"ip address add {neighbour[0]}/32 dev inner")  # as a client of another gateway
    scene.start()
    scene.connect(*WEB, "0.0.0.0/0")
    assert scene.reached(ONLY_WEB | {neighbour}) == ONLY_WEB
    scene.serve(*WEB, "10.20.128.64/26")
    assert scene.reached(ONLY_WEB | {neighbour}) == ONLY_WEB | {neighbour}


def test_a_site_cannot_borrow_the_list_of_a_client_within_its_network(scene):
    networks = ("172.16.7.0/24",)
    sh(scene.net.near, "ip address add 172.16.7.9 dev lo")
    sh(scene.net.inside, f"ip route add 172.16.7.0/24 via {GATEWAY[0]}")
    scene.start()
    scene.connect(*WEB, networks=networks)
    nested = other_client("10.20.128.9", "0.0.0.0/0")._replace(networks=("172.16.7.8/29",))
    scene.follow({**scene.gateway.path.clients, "nested": nested.pack()})
    scene.sources = ("172.16.7.9", scene.sources[1])
    assert scene.reached() == ONLY_WEB


def test_a_list_needs_neither_nftables_nor_its_process(restricted):
    gateway = restricted.gateway
    assert gateway.sh("nft list ruleset") == ""
    gateway.end_process()
    gateway.sh("nft flush ruleset")
    assert restricted.reached() == ONLY_WEB


@pytest.mark.parametrize("add_program", [add_tc_filter, add_tcx_program])
def test_a_program_that_accepts_everything_does_not_get_ahead_of_a_list(restricted, add_program):
    gateway = restricted.gateway
    add_program(gateway.host, "wg0")
    assert gateway.host.inside(gateway.gate.is_attached)
    assert restricted.reached() == ONLY_WEB


@pytest.mark.parametrize(("device", "is_served"), [("wg0", False), ("outer", True)])
def test_only_a_bypass_on_the_tunnel_stops_restricted_clients(restricted, device, is_served):
    gateway = restricted.gateway
    for _ in range(DISPLACEMENTS_MAX):
        add_tcx_program(gateway.host, device)
        assert gateway.host.inside(gateway.gate.is_attached)
    assert gateway.gate.why_bypassed
    gateway.restore()
    assert bool(gateway.peers()) == is_served
    assert any("cannot restrict clients" in warning for warning in gateway.path.warnings()) != is_served


def test_a_removed_filter_is_restored(restricted):
    gateway = restricted.gateway
    gateway.sh("tc qdisc del dev wg0 clsact")
    assert not gateway.host.inside(gateway.gate.is_attached)
    gateway.run(gateway.path.prepare())
    assert restricted.has_filter()
    assert restricted.reached() == ONLY_WEB


def test_a_table_of_the_last_release_is_removed_whenever_it_comes_back(scene):
    scene.start()
    scene.connect()
    for _ in range(2):
        scene.load_old_table()
        assert scene.reached() == ONLY_WEB
        scene.gateway.restore()
        assert scene.reached() == PLACES


def test_a_table_of_the_last_release_stays_until_the_filter_has_its_lists(scene):
    scene.start()
    scene.connect()
    scene.load_old_table()
    scene.start()
    scene.gateway.run(scene.gateway.path._restorer.restore(1))
    assert scene.reached() == ONLY_WEB
    scene.gateway.path.clients = {"alice": scene.user.entry._replace(allow=WEB).pack()}
    scene.report_peers()
    assert scene.gateway.sh("nft list tables") == ""
    assert scene.reached() == ONLY_WEB


def test_the_first_start_after_an_upgrade_removes_the_old_table_without_a_warning(scene, caplog):
    scene.load_old_table()
    scene.start()
    scene.gateway.restore()
    assert scene.gateway.sh("nft list tables") == ""
    assert "raftstore_access-wg0" not in caplog.text


def test_an_old_table_that_cannot_be_removed_is_reported(scene, monkeypatch):
    def failing(_device):
        raise CommandError("`nft -f -` failed: out of memory")

    scene.start()
    scene.load_old_table()
    with monkeypatch.context() as patch:
        patch.setattr(old_access_table, "remove_table", failing)
        scene.gateway.restore()
        assert any("outdated access lists" in warning for warning in scene.gateway.path.warnings())
        assert scene.gateway.problem() is None
    scene.gateway.restore()
    assert scene.gateway.path.warnings() == []


def test_a_gateway_that_has_lost_its_gate_keeps_no_outdated_list(restricted):
    gateway = restricted.gateway
    gateway.has_gate = False
    gateway.start()
    gateway.path.clients = {"alice": restricted.user.entry.pack(), "guest": other_client("10.20.128.9", *WEB).pack()}
    restricted.report_peers()
    assert restricted.reached() == PLACES


def test_a_list_stays_until_its_peer_is_gone(restricted):
    restricted.follow({})
    assert restricted.reached() == ONLY_WEB
    restricted.gateway.give_up(restricted.user)
    restricted.follow({})
    assert not restricted.has_filter()


def test_a_new_process_keeps_the_list_of_a_client_that_was_removed_meanwhile(restricted):
    restricted.start()
    restricted.follow({})
    assert restricted.reached() == ONLY_WEB


def test_a_new_process_restricts_a_peer_before_it_reports_it(scene):
    scene.start()
    scene.connect()
    scene.start()
    scene.gateway.path.clients = {"alice": scene.user.entry._replace(allow=WEB).pack()}
    assert list(scene.gateway.run(scene.gateway.path.endpoints())) == ["alice"]
    assert scene.reached() == ONLY_WEB


def test_a_new_process_frees_the_unrestricted_peers_that_it_finds(scene):
    scene.start()
    scene.connect()
    scene.gateway.run(scene.gateway.serve(other_client("10.20.128.9", *WEB)))
    scene.gateway.restart()
    scene.gateway.gate.open_until(FOR_GOOD)
    assert len(scene.gateway.run(scene.gateway.path.endpoints())) == 2
    assert scene.reached() == PLACES


def test_a_takeover_loads_nothing(scene, monkeypatch):
    scene.start()
    scene.connect()
    scene.follow({"alice": scene.user.entry._replace(allow=WEB).pack()})
    break_maps(monkeypatch)
    scene.serve(*WEB)
    assert scene.reached() == ONLY_WEB


def test_a_failing_kernel_refuses_only_restricted_clients_until_it_works_again(scene, monkeypatch):
    gateway = scene.gateway
    scene.start()
    guest, staff = other_client("10.20.128.9", *WEB), other_client("10.20.128.10")
    with monkeypatch.context() as patch:
        break_maps(patch)
        with pytest.raises(CommandError, match=r"cannot restrict clients.*out of memory"):
            gateway.run(gateway.serve(guest))
        gateway.run(gateway.serve(staff))
        assert gateway.peers().keys() == {staff.key}
        assert gateway.problem() is None
        assert any("cannot restrict clients" in warning for warning in gateway.path.warnings())
    gateway.restore()
    assert gateway.path.warnings() == []
    gateway.run(gateway.serve(guest))


def test_a_peer_is_removed_if_its_list_is_lost_for_good(restricted, monkeypatch):
    break_maps(monkeypatch)
    restricted.gateway.sh("tc qdisc del dev wg0 clsact")
    restricted.gateway.run(restricted.gateway.path.prepare())
    assert restricted.gateway.peers() == {}


def test_a_gateway_without_a_gate_refuses_a_restricted_client(lone):
    lone.first.start()
    with pytest.raises(CommandError, match="without a gate"):
        lone.first.run(lone.first.serve(other_client("10.20.128.9", *WEB)))
    assert lone.first.peers() == {}


def test_uninstalling_removes_a_table_of_the_last_release(scene):
    gateway = scene.gateway
    scene.start()
    gateway.end_process()
    scene.load_old_table()
    gateway.host.inside(lambda: [step.take() for step in removal_steps(gateway.settings, "vpn-1", {})])
    assert gateway.sh("nft list tables") == ""
