"""The WireGuard side of `balanced` mode. The tests stand in for the mode's rules, and a route for the balancer."""

import time

import pytest

from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.config import Address
from raftstore.gate import BpfDeniedError
from raftstore.gateway.api import engine_of
from raftstore.gateway.installed import DialledEndpoint
from raftstore.system import bpf
from raftstore.testing.network import INSIDE, PORT, SERVER_KEY, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import PresharedKeySeal, new_key
from raftstore.wireguard.kernel.device import Device, Peer
from raftstore.wireguard.modes import balanced_device, balanced_path
from tests.wireguard.conftest import made_site
from tests.wireguard.messages import INITIATION, RESPONSE, forged_data, next_message
from tests.wireguard.remote import ADDRESSES, LISTENS, Remote, some_key
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

VIRTUAL_IP = dict(zip((4, 6), SHARED, strict=True))
OUTER = {4: "203.0.113.{}", 6: "fd01::{}"}
NEAR = 201


class Station:
    """A rig gateway in this mode. Each client's session id is its key."""

    def __init__(self, site, number, version=4, **keys):
        self.site, self.version = site, version
        self.gateway = site.gateways[number - 1]
        self.ip = OUTER[version].format(number)
        self.proofs, self.senders = [], set()
        self.gateway.start(**{"mode": "balanced", "address": VIRTUAL_IP[version], **keys})
        self.poll()

    def poll(self):
        """Do what the gateway does once a second."""
        self.gateway.run(engine_of(self.gateway.path).installed.poll(self.gateway.path.clients))

    def endpoints(self):
        return self.gateway.run(self.gateway.path.endpoints())

    def know(self, *entries, **damaged):
        self.gateway.path.clients = {entry.key: entry.pack() for entry in entries} | damaged
        self.listen_until(lambda: self.all_peers().keys() == {entry.key for entry in entries})

    def all_peers(self):
        return self.gateway.host.inside(lambda: Device.peers(self.gateway.path._path.device))

    def listen(self):
        heard = self.gateway.run(self.gateway.path._side.listen())
        self.proofs += heard.proofs.items()
        self.senders.update(heard.senders)

    def listen_until(self, condition):
        wait_until(lambda: self.listen() or condition())

    def call(self, key, remote):
        self.gateway.run(self.gateway.path._side.call(key, remote))

    def attract(self):
        sh(self.site.net.near, f"ip route replace {VIRTUAL_IP[self.version]} via {self.ip}")


@pytest.fixture
def pair(tmp_path):
    with made_site(tmp_path, 2) as made:
        yield made


def client_of(site, version=4, **fields):
    """Return a client and its endpoint."""
    remote = Remote(site.net.near, **{"dials": str(Address(VIRTUAL_IP[version], PORT)), **fields})
    return remote, str(Address(OUTER[version].format(NEAR), LISTENS))


def send(remote):
    """Send one packet into the tunnel. It gets no reply."""
    with udp(remote.host, ADDRESSES[0]) as sender:
        sender.sendto(b"?", (INSIDE[0], 9))


def blank(remote):
    return Peer(remote.key, frozenset(), preshared_key=remote.preshared_key)


def arrive(station, remote, at):
    """Make the client connect, and serve it."""
    station.attract()
    station.listen_until(lambda: send(remote) or station.proofs)
    remote.come_to(station.gateway, at)


@pytest.mark.parametrize("version", [4, 6])
def test_a_client_proves_itself_and_gets_an_initiation_where_its_packets_go_next(pair, version):
    first, second = Station(pair, 1, version), Station(pair, 2, version)
    remote, at = client_of(pair, version, keepalive=25)
    for station in (first, second):
        station.know(remote.entry)
        assert station.all_peers() == {remote.key: blank(remote)}

    with udp(pair.net.inside, INSIDE[0], 9) as inside:
        first.attract()
        first.listen_until(lambda: send(remote) or first.proofs)
        assert not first.endpoints() and not received(inside)
    remote.mute()
    remote.come_to(first.gateway, at)
    assert first.all_peers()[remote.key].last_handshake  # The proof's session continues.
    remote.talk_to(pair.net.inside)
    assert first.endpoints() == {remote.key: at}

    with udp(pair.net.inside, INSIDE[0], 9) as inside:
        second.attract()
        second.listen_until(lambda: send(remote) or at in second.senders)
        assert not second.proofs
        second.call(remote.key, at)
        second.listen_until(lambda: second.proofs)
        send(remote)
        assert not second.endpoints() and not received(inside)
    assert first.gateway.give_up(remote) == at
    remote.come_to(second.gateway, at)
    remote.talk_to(pair.net.inside)

    first.listen_until(lambda: first.all_peers() == {remote.key: blank(remote)})
    second.listen()
    assert not first.endpoints() and not first.gateway.claimed()
    assert first.proofs == second.proofs == [(remote.key, at)]


def test_a_kept_session_that_the_client_has_left_is_replaced(pair):
    first, second = Station(pair, 1), Station(pair, 2)
    remote, at = client_of(pair)
    remote.mute()
    for station in (first, second):
        station.know(remote.entry)
        station.attract()
        station.call(remote.key, at)
        station.listen_until(lambda station=station: station.proofs)
    first.attract()
    remote.come_to(first.gateway, at)
    with udp(pair.net.inside, INSIDE[0], 9) as inside:
        first.listen_until(lambda: send(remote) or received(inside))


def test_an_initiation_leaves_a_working_session_alone_and_revives_a_served_client_without_one(lone):
    station = Station(lone, 1)
    remote, at = client_of(lone, keepalive=25)
    remote.mute()
    station.attract()
    remote.come_to(station.gateway)
    station.listen()
    station.call(remote.key, at)
    station.listen_until(lambda: station.endpoints() == {remote.key: at})
    remote.talk_to(lone.net.inside)

    station.listen_until(lambda: not station.gateway.path._path.device._rounds)
    station.call(remote.key, f"{OUTER[4].format(NEAR)}:9")
    station.listen_until(lambda: not station.gateway.path._path.device._rounds)
    served = station.all_peers()[remote.key]
    assert (served.endpoint, served.addresses, served.keepalive) == (at, set(ADDRESSES), 25)
    assert not station.proofs


def test_a_round_without_an_answer_ends_and_an_unused_proof_is_dropped(lone, monkeypatch):
    monkeypatch.setattr(balanced_device, "AGAIN_AFTER_S", (0.1,))
    monkeypatch.setattr(balanced_device, "ROUND_S", 0.3)
    monkeypatch.setattr(balanced_path, "ASK_EVERY_S", 0.1)
    station = Station(lone, 1)
    remote, _ = client_of(lone)
    station.know(remote.entry)
    with udp(remote.host, OUTER[4].format(NEAR), 9) as deaf:
        station.call(remote.key, str(Address(*deaf.getsockname())))
        station.listen_until(lambda: any(sender == (SHARED[0], PORT) for _, sender in received(deaf)))
        station.listen_until(lambda: station.all_peers() == {remote.key: blank(remote)})

    station.attract()
    station.listen_until(lambda: send(remote) or station.proofs)
    monkeypatch.setattr(balanced_device, "PROOF_NS", 0)
    station.listen_until(lambda: station.all_peers() == {remote.key: blank(remote)})


@pytest.mark.parametrize("version", [4, 6])
def test_replayed_and_forged_packets_prove_nothing_and_disturb_no_client(pair, version):
    owner, other = Station(pair, 1, version), Station(pair, 2, version)
    with udp(pair.net.near, OUTER[version].format(NEAR)) as stranger:
        remote, at = client_of(pair, version, dials=str(Address(*stranger.getsockname()[:2])))
        owner.know(remote.entry)
        other.know(remote.entry)
        send(remote)
        recorded = next_message(stranger, INITIATION)
        remote.mute()
        owner.attract()
        remote.come_to(owner.gateway, at)
        remote.talk_to(pair.net.inside)

        sh(remote.host, "nft delete table inet mute")  # The forger is on the same host.
        stranger.sendto(recorded, (other.ip, PORT))
        response = next_message(stranger, RESPONSE)
        for forged in (recorded, response, forged_data(response)):
            stranger.sendto(forged, (other.ip, PORT))
        other.listen_until(lambda: other.senders)
    other.call(remote.key, at)  # as after a packet with the client's endpoint as its forged source
    owner_peer = owner.all_peers()[remote.key]
    other.listen_until(lambda: other.all_peers()[remote.key].endpoint == at)
    remote.talk_to(pair.net.inside)
    other.listen()
    assert not other.proofs and not other.all_peers()[remote.key].last_handshake
    assert owner.all_peers()[remote.key] == owner_peer


def test_a_flood_gets_no_more_than_its_share_of_time(lone, monkeypatch):
    station = Station(lone, 1)
    remote, at = client_of(lone)
    station.know(remote.entry)
    attend, spent_s = balanced_device.StandbyDevice.attend, []

    def attend_to_thousands(*arguments):
        start_s = time.monotonic()
        time.sleep(0.05)  # Simulates the time that a device with thousands of peers takes.
        proofs = attend(*arguments)
        spent_s.append(time.monotonic() - start_s)
        return proofs

    def flood():
        for _ in range(20):
            with udp(lone.net.near, OUTER[4].format(NEAR)) as stranger:
                stranger.sendto(forged_data(), (station.ip, PORT))

    monkeypatch.setattr(balanced_device.StandbyDevice, "attend", attend_to_thousands)
    start_s = time.monotonic()
    station.listen_until(lambda: flood() or sum(spent_s) > balanced_path.ASKING_BURST_S + 0.4)
    station.attract()
    station.listen_until(lambda: flood() or send(remote) or station.proofs)
    allowed_s = balanced_path.ASKING_BURST_S + balanced_path.ASKING_SHARE * (time.monotonic() - start_s)
    assert sum(spent_s[:-1]) <= allowed_s
    assert station.proofs == [(remote.key, at)]


def test_many_new_clients_get_their_standby_peers_in_several_steps(lone, monkeypatch):
    monkeypatch.setattr(balanced_device, "AT_ONCE", 2)
    monkeypatch.setattr(balanced_path, "ASK_EVERY_S", 1_000)
    station = Station(lone, 1)
    entries = (ClientEntry(some_key(), (f"10.20.128.{n}",), SERVER) for n in range(1, 6))
    station.gateway.path.clients = {entry.key: entry.pack() for entry in entries}
    station.listen()
    assert len(station.all_peers()) == 2
    station.listen_until(lambda: len(station.all_peers()) == 5)


def test_standby_peers_follow_the_table_and_are_restored(lone, monkeypatch):
    monkeypatch.setattr(balanced_path, "ASK_EVERY_S", 0.1)
    station = Station(lone, 1)
    site = ClientEntry(some_key(), (), SERVER, networks=("192.168.7.0/24",), endpoint="203.0.113.201:9", keepalive=1)
    plain = ClientEntry(some_key(), ("10.20.128.9",), SERVER)
    damaged = {
        "no-json": b"{",
        "no-key": plain._replace(key="-").pack(),
        "sealed-elsewhere": plain._replace(
            key=some_key(), sealed_key=PresharedKeySeal(new_key()).seal(new_key(), "")
        ).pack(),
    }
    station.know(site, plain, **damaged)
    wanted = {key: Peer(key, frozenset()) for key in (site.key, plain.key)}
    assert station.all_peers() == wanted
    for session_id, remote in (
        ("no-json", "203.0.113.201:9"),
        ("unknown", "203.0.113.201:9"),
        (plain.key, "x.invalid:9"),
    ):
        station.call(session_id, remote)
    assert station.all_peers() == wanted

    station.gateway.sh(f"wg set wg0 peer {plain.key} remove peer {site.key} persistent-keepalive 5 peer {some_key()}")
    station.listen_until(lambda: station.all_peers() == wanted)

    preshared_key = new_key()
    station.know(plain._replace(sealed_key=PresharedKeySeal(SERVER_KEY).seal(preshared_key, plain.key)))
    assert station.all_peers() == {plain.key: Peer(plain.key, frozenset(), preshared_key=preshared_key)}


def test_a_comparison_that_began_before_a_release_gives_the_standby_peer_no_addresses(lone):
    station = Station(lone, 1)
    remote, _ = client_of(lone)
    remote.come_to(station.gateway)
    gateway = station.gateway.path
    served = gateway._served()
    station.gateway.give_up(remote)
    station.listen_until(station.all_peers)
    station.gateway.host.inside(lambda: gateway._path.restore_clients(served))
    assert served and station.all_peers() == {remote.key: blank(remote)}


def test_a_new_process_keeps_all_peers_and_another_mode_only_the_served_ones(lone):
    station = Station(lone, 1)
    remote, at = client_of(lone)
    waiting, called = (ClientEntry(some_key(), (f"10.20.128.{n}",), SERVER) for n in (8, 9))
    station.know(remote.entry, waiting, called)
    arrive(station, remote, at)
    remote.mute()
    remote.talk_to(lone.net.inside)
    station.call(called.key, "203.0.113.201:9")
    station.listen_until(lambda: station.all_peers()[called.key].endpoint)
    entries, before = station.gateway.path.clients, station.all_peers()

    station.gateway.start()
    station.listen()  # The table is not known yet.
    assert station.all_peers() == before
    station.gateway.path.clients = entries
    station.poll()
    station.listen_until(lambda: station.all_peers() == before | {called.key: Peer(called.key, frozenset())})
    assert station.endpoints() == {remote.key: at}
    remote.talk_to(lone.net.inside)

    station.gateway.start(mode="shared")
    assert station.all_peers() == {remote.key: before[remote.key]}


@pytest.mark.parametrize("version", [4, 6])
def test_no_gateway_answers_arp_or_ndp_for_the_virtual_ip(lone, version):
    station = Station(lone, 1, version)
    address = VIRTUAL_IP[version]
    assert address in station.gateway.sh("ip address show lo")
    assert "lladdr" not in sh(lone.net.near, f"ping -c 1 -W 0.3 {address} || true; ip neighbour show {address}")
    station.attract()
    sh(lone.net.near, f"ping -c 1 -w 60 {address}")


def test_behind_a_translating_balancer_the_gateway_uses_its_own_address(lone):
    Station(lone, 1)
    station = Station(lone, 1, address="", endpoint="vpn.example.org:51820")
    assert "5182" not in station.gateway.sh("ip rule; ip route show table all")
    remote, at = client_of(lone, dials=None)
    station.know(remote.entry)
    station.call(remote.key, at)
    station.listen_until(lambda: station.proofs)
    remote.come_to(station.gateway, at)
    remote.talk_to(lone.net.inside)
    assert f"{station.ip}:{PORT}" in sh(remote.host, "wg show wg0 endpoints")
    station.gateway.restore()
    assert station.gateway.problem() is None and not station.gateway.path.warnings()


def test_the_owner_reports_whom_it_dials_because_the_response_may_arrive_elsewhere(pair):
    owner, other = Station(pair, 1), Station(pair, 2)
    remote, at = client_of(pair, dials=None, endpoint=f"203.0.113.{NEAR}:{LISTENS}")
    other.know(remote.entry)
    other.attract()
    remote.come_to(owner.gateway)
    reported = owner.endpoints()
    assert reported == {remote.key: at} and isinstance(reported[remote.key], DialledEndpoint)
    other.listen_until(lambda: at in other.senders)
    assert other.all_peers() == {remote.key: blank(remote)}


def test_without_ebpf_it_warns_and_still_finds_proofs(lone, monkeypatch):
    def deny(*_):
        raise BpfDeniedError("this process is not allowed to use BPF")

    monkeypatch.setattr(bpf, "_bpf", deny)
    station = Station(lone, 1)
    [warning] = station.gateway.path.warnings()
    assert "up to 15 s" in warning and "is not allowed to use BPF" in warning
    remote, at = client_of(lone)
    station.know(remote.entry)
    arrive(station, remote, at)
    remote.talk_to(lone.net.inside)
    assert station.gateway.problem() is None and not station.senders
