"""A gateway's kernel keeps a restricted client to its access list, whatever happens to the rules or the process."""

import contextlib

import pytest

from jepsen_like.tunnel.user import SERVER, User, received, udp
from raftstore.gate import FOR_GOOD
from raftstore.system.programs import CommandError, run
from raftstore.testing.network import INSIDE, PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.access import access_list
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel import access_table
from raftstore.wireguard.kernel.removal import removal_steps
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

OPEN, SHUT = 4443, 4022  # UDP ports
WEB = (f"{INSIDE[0]}:{OPEN}/udp", f"[{INSIDE[1]}]:{OPEN}/udp")
GATEWAY = ("10.20.0.1", "fd02::1")
ONLY_WEB = {(INSIDE[0], OPEN), (INSIDE[1], OPEN)}
PLACES = {(address, port) for address in (*INSIDE, *GATEWAY) for port in (OPEN, SHUT)}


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

    def tables(self):
        return [line.split()[2].partition("-")[0] for line in self.gateway.sh("nft list tables").splitlines()]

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


def break_nft(monkeypatch):
    def failing(*command, **keys):
        if "-f" in command:
            raise CommandError("`nft -f -` failed: out of memory")
        return run(*command, **keys)

    monkeypatch.setattr(access_table, "run", failing)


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
    assert restricted.tables() == []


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


def test_a_list_outlasts_a_flush_and_then_its_process(restricted):
    gateway = restricted.gateway
    gateway.sh("nft flush ruleset")
    assert restricted.reached() == ONLY_WEB
    gateway.restore()
    gateway.end_process()
    assert restricted.tables() == ["raftstore_access"]
    assert restricted.reached() == ONLY_WEB


def test_a_saved_copy_of_older_lists_is_replaced(restricted):
    gateway = restricted.gateway
    saved = gateway.sh("nft list table inet raftstore_access-wg0")
    restricted.serve(*WEB[:1], f"{INSIDE[1]}/128", f"[fd02::/64]:{OPEN}", f"[fd02::/96]:{OPEN}")
    gateway.host.run("nft", "-f", "-", text=f"flush ruleset\n{saved}")
    assert restricted.reached() == ONLY_WEB
    gateway.restore()
    assert restricted.reached() == ONLY_WEB | {(INSIDE[1], SHUT), (GATEWAY[1], OPEN)}


def test_a_list_stays_until_its_peer_is_gone(restricted):
    restricted.follow({})
    assert restricted.reached() == ONLY_WEB
    restricted.gateway.give_up(restricted.user)
    restricted.follow({})
    assert restricted.tables() == []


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


def test_a_takeover_runs_no_nft(scene, monkeypatch):
    scene.start()
    scene.connect()
    scene.follow({"alice": scene.user.entry._replace(allow=WEB).pack()})
    monkeypatch.setattr(access_table, "run", None)
    monkeypatch.setattr(access_table, "_TableOwner", None)
    scene.serve(*WEB)
    assert scene.reached() == ONLY_WEB


def test_a_failing_nft_refuses_only_restricted_clients_until_it_works_again(scene, monkeypatch):
    gateway = scene.gateway
    scene.start()
    guest, staff = other_client("10.20.128.9", *WEB), other_client("10.20.128.10")
    with monkeypatch.context() as patch:
        break_nft(patch)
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
    break_nft(monkeypatch)
    restricted.gateway.path._path.restrictions._table._owner.end()
    restricted.follow(restricted.gateway.path.clients)
    assert restricted.gateway.peers() == {}


def test_a_gateway_without_a_gate_refuses_a_restricted_client(lone):
    lone.first.start()
    with pytest.raises(CommandError, match="without a gate"):
        lone.first.run(lone.first.serve(other_client("10.20.128.9", *WEB)))
    assert lone.first.peers() == {}


def test_uninstalling_removes_the_lists(restricted):
    gateway = restricted.gateway
    gateway.end_process()
    gateway.host.inside(lambda: [step.take() for step in removal_steps(gateway.settings, "vpn-1", {})])
    assert restricted.tables() == []
