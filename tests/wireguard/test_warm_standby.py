"""A warm standby in the kernel: its closed gate passes only probes, and one switch serves its clients."""

import contextlib
import socket
from base64 import b64decode
from ipaddress import ip_address

import pytest

from jepsen_like.tunnel.user import ARRIVES_S, SERVER, udp
from raftstore.gate import FOR_GOOD
from raftstore.gateway.data_path import WarmClient
from raftstore.gateway.installed import InstalledClient
from raftstore.testing.network import PORT, SERVER_KEY, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import ProbeKeys, new_key, public_key
from raftstore.wireguard.kernel import peer_watch, probe_passage
from raftstore.wireguard.kernel.probe_passage import PROBE_PORTS
from raftstore.wireguard.kernel.probe_peer import ProbeAdmission
from raftstore.wireguard.modes import floating_path
from raftstore.wireguard.probe import packets
from raftstore.wireguard.probe.protocol import Initiator
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

OUTER = {4: "203.0.113.1", 6: "fd01::1"}  # of the gateway
INNER = {4: "10.20.0.1", 6: "fd02::1"}
PROBER = {4: "203.0.113.201", 6: "fd01::201"}
STRANGER = {4: "203.0.113.202", 6: "fd01::202"}
PROBE_ADDRESS = {4: "10.20.128.0", 6: "fd02::8:ffff"}
ADDRESS = {4: "10.20.128.1", 6: "fd02::8:1"}  # of the client
OTHER_PORT = PROBE_PORTS.stop


class Standby:
    """Drives a gateway as its engine would."""

    def __init__(self, gateway):
        self.gateway = gateway
        gateway.has_gate = True
        gateway.start(mode="floating")

    @property
    def path(self):
        return self.gateway.path.warm_path()

    def do(self, function, *arguments):
        async def in_loop():
            return function(*arguments)

        return self.gateway.run(in_loop())

    def warm(self, client, remote="none"):
        self.gateway.path.clients = {client.key: client.pack()}
        return list(self.gateway.run(self.path.warm({client.key: WarmClient(client.pack(), remote)})))

    def switch(self, client, remote):
        self.gateway.path._installed.clients[client.key] = InstalledClient(client.pack())
        self.do(self.path.switch, {client.key: remote})
        assert client.key in self.gateway.run(self.gateway.path.endpoints())

    def admit_probes(self):
        own, pinged, probers = ([*map(ip_address, each.values())] for each in (PROBE_ADDRESS, INNER, PROBER))
        admission = ProbeAdmission(tuple(own), frozenset(pinged), frozenset(probers))
        self.gateway.host.inside(lambda: self.gateway.path._path.admit_probes(admission))

    def routes_into_tunnel(self, addresses):
        return [" dev wg0 " in self.gateway.sh(f"ip route get {address}") for address in addresses]

    def remains(self):
        """All client state in the kernel."""
        peers = self.gateway.sh("wg show wg0 peers").split()
        entries = self.gateway.sh("ip neigh show proxy; ip route show table all dev wg0").splitlines()
        rules = self.gateway.sh("ip rule show priority 80; ip -6 rule show priority 80").splitlines()
        return peers + [entry for entry in entries if entry.startswith(("10.20.128.", "fd02::8:"))] + rules


class Caller:
    """A socket that speaks WireGuard with one key."""

    def __init__(self, stack, host, source, port, private_key):
        self.version = ip_address(source).version
        self.socket = stack.enter_context(udp(host, source, port))
        self.socket.connect((OUTER[self.version], PORT))
        self.socket.settimeout(ARRIVES_S)
        self.initiator = Initiator(b64decode(private_key), b64decode(SERVER))
        self.socket.send(self.initiator.initiation(2 * 10**18))

    def complete(self):
        while not self.initiator.is_established:
            self.initiator.receive(self.socket.recv(2048), 0)

    def ping(self, source):
        hosts = ip_address(source), ip_address(INNER[self.version])
        self.socket.send(self.initiator.seal(packets.echo_request(*hosts, b"probe")))

    def is_ping_answered(self):
        answer = self.initiator.receive(self.socket.recv(2048), 0)
        return packets.read_echo_reply(answer.packet).token == b"probe"


def leaks(site, version):
    """Return what gets through a standby's gate. The probe is sent last, so all others have had time to arrive."""
    standby, stranger = Standby(site.first), site.net.add_host(outer=202)
    keys = {name: new_key() for name in ("another port", "another address", "the tunnel")}
    for number, key in enumerate(keys.values(), start=1):
        standby.warm(ClientEntry(public_key(key), (f"{ADDRESS[version]}{number}",), SERVER))
    standby.admit_probes()
    standby.do(standby.path.pass_probes_until, FOR_GOOD)
    site.first.sh("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter")
    with contextlib.ExitStack() as stack:
        Caller(stack, site.net.near, PROBER[version], OTHER_PORT, keys["another port"])
        Caller(stack, stranger, STRANGER[version], PROBE_PORTS[0], keys["another address"])
        wait_until(lambda: "lladdr" in sh(stranger, f"ip neigh show {OUTER[version]}"))
        impostor = Caller(stack, site.net.near, PROBER[version], PROBE_PORTS[0], keys["the tunnel"])
        impostor.complete()
        impostor.ping(f"{ADDRESS[version]}3")
        wait_until(
            lambda: (
                "\t0\n"
                not in site.first.sh(f"wg show wg0 latest-handshakes | grep -F {public_key(keys['the tunnel'])}")
            )
        )
        probe = Caller(
            stack, site.net.near, PROBER[version], PROBE_PORTS[-1], ProbeKeys(SERVER_KEY).private_key("vpn-1")
        )
        probe.complete()
        probe.ping(PROBE_ADDRESS[version])
        assert probe.is_ping_answered()
    received = dict(line.split("\t")[:2] for line in site.first.sh("wg show wg0 transfer").splitlines())
    found = {name for name in ("another port", "another address") if received[public_key(keys[name])] != "0"}
    pings = site.first.sh("nstat -asz IcmpInEchos Icmp6InEchos | awk '/Echos/ { sum += $2 } END { print sum }'")
    return found if int(pings) == 1 else found | {"the tunnel"}


@pytest.mark.parametrize("version", [4, 6])
def test_the_closed_gate_passes_only_the_ports_of_probers_and_the_addresses_of_probes(lone, version):
    assert leaks(lone, version) == set()


def test_a_passage_that_checks_nothing_is_noticed(lone, monkeypatch):
    monkeypatch.setattr(probe_passage, "_has_probe_port", lambda at: "")
    monkeypatch.setattr(probe_passage, "_LOOK_UP", probe_passage._LOOK_UP.replace("jne r0 0 pass", "ja pass"))
    assert leaks(lone, 4) == {"another port", "another address", "the tunnel"}


def test_probes_pass_only_until_their_deadline(lone):
    standby = Standby(lone.first)
    standby.admit_probes()
    key = ProbeKeys(SERVER_KEY).private_key("vpn-1")
    with contextlib.ExitStack() as stack:
        standby.do(standby.path.pass_probes_until, 1)
        late = Caller(stack, lone.net.near, PROBER[4], PROBE_PORTS[0], key)
        ungated = stack.enter_context(udp(lone.first.host, OUTER[4], OTHER_PORT))
        ungated.settimeout(ARRIVES_S)
        stack.enter_context(udp(lone.net.near, PROBER[4], OTHER_PORT)).sendto(b"next", ungated.getsockname())
        assert ungated.recv(100) == b"next"  # So the gate has seen the initiation.
        standby.do(standby.path.pass_probes_until, FOR_GOOD)
        Caller(stack, lone.net.near, PROBER[4], PROBE_PORTS[1], key).complete()
        late.socket.setblocking(False)
        with pytest.raises(BlockingIOError):
            late.socket.recv(2048, socket.MSG_DONTWAIT)


@pytest.mark.parametrize("are_many", [False, True])
def test_the_switch_serves_a_client_that_waits_for_an_initiation(lone, monkeypatch, are_many):
    """With many clients, a rule activates the warm routes first, and they move into the main table later."""
    monkeypatch.setattr(floating_path, "AT_ONCE", 0 if are_many else 500)
    gateway, near = lone.first, lone.net.near
    standby = Standby(gateway)
    gateway.gate.open_until(FOR_GOOD)
    user = lone.user(near, f"{OUTER[4]}:{PORT}")
    remote = gateway.give_up(user)
    gateway.gate.shut()
    mac = gateway.sh("ip -brief link show outer").split()[2]
    sh(near, f"ip neigh replace {SHARED[0]} lladdr {mac} dev outer")  # as an announcement would

    client = user.entry._replace(keepalive=25)
    assert standby.warm(client, "203.0.113.201:9") == [user.key]
    assert gateway.run(gateway.path.endpoints()) == {}
    assert standby.routes_into_tunnel(user.addresses) == [False, False]
    assert gateway.sh("wg show wg0 persistent-keepalive; wg show wg0 transfer").split()[1::2] == ["off", "0"]

    standby.switch(client, remote)
    assert standby.routes_into_tunnel(user.addresses) == [True, True]
    assert ("80:" in gateway.sh("ip rule")) == are_many
    gateway.gate.open_until(FOR_GOOD)
    standby.do(standby.path.call)
    user.talk()
    assert gateway.peers()[user.key].keepalive == 25
    wait_until(lambda: "80:" not in gateway.sh("ip rule; ip -6 rule"))
    assert user.addresses[0] in gateway.sh("ip route show dev wg0")
    user.talk()
    gateway.run(gateway.path.release(user.key))
    assert standby.remains() == []


def test_a_warm_client_follows_its_endpoint_is_repaired_and_is_fully_removed(lone):
    gateway, standby = lone.first, Standby(lone.first)
    client = ClientEntry(public_key(new_key()), tuple(ADDRESS.values()), SERVER)
    assert standby.warm(client._replace(key=public_key(new_key()), server_key=public_key(new_key()))) == []
    for damage in (f"wg set wg0 peer {client.key} remove", f"ip neigh del proxy {ADDRESS[4]} dev inner"):
        standby.warm(client, "198.51.100.1:1")
        standby.warm(client, "198.51.100.2:2")
        assert gateway.sh("wg show wg0 endpoints").split() == [client.key, "198.51.100.2:2"]
        gateway.restore()
        assert standby.do(standby.path.damaged) == []
        gateway.sh(damage)
        gateway.restore()
        assert standby.do(standby.path.damaged) == [client.key]
        gateway.run(standby.path.cool([client.key]))
        assert standby.remains() == []


def test_many_warm_clients_are_not_read_each_second_even_if_they_roam(lone, monkeypatch):
    monkeypatch.setattr(peer_watch, "SWEEP_CLIENTS_PER_S", 0.001)
    monkeypatch.setattr(peer_watch, "SWEEP_MAX_S", 600)
    gateway, standby = lone.first, Standby(lone.first)
    client = ClientEntry(public_key(new_key()), tuple(ADDRESS.values()), SERVER)
    standby.warm(client, "198.51.100.1:1")
    before = gateway.host.inside(gateway.path._path.poll)
    standby.warm(client, "198.51.100.2:2")
    assert gateway.host.inside(gateway.path._path.poll) is before  # A dump would return a new object.


def test_warm_clients_leave_when_the_gate_is_gone(lone):
    gateway, standby = lone.first, Standby(lone.first)
    client = ClientEntry(public_key(new_key()), tuple(ADDRESS.values()), SERVER)
    standby.warm(client)
    gateway.sh("tc qdisc del dev wg0 clsact")
    gateway.run(gateway.path.prepare())
    assert standby.remains() == [] and standby.do(standby.path.damaged) == [client.key]


@pytest.mark.parametrize("mode", ["floating", "shared"])
def test_a_new_process_removes_warm_clients_and_keeps_those_of_a_switch(lone, monkeypatch, mode):
    monkeypatch.setattr(floating_path, "AT_ONCE", 0)
    gateway, standby = lone.first, Standby(lone.first)
    client = ClientEntry(public_key(new_key()), tuple(ADDRESS.values()), SERVER)
    standby.warm(client)
    gateway.start(mode=mode)
    assert standby.remains() == []

    gateway.start(mode="floating")
    standby.warm(client)
    standby.switch(client, "none")
    gateway.start(mode=mode)
    assert list(gateway.peers()) == [client.key] and "80:" not in gateway.sh("ip rule; ip -6 rule")
    assert standby.routes_into_tunnel(client.addresses) == [True, True]
