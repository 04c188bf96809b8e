"""Gateways probe each other: faults that a machine cannot detect locally show in `status`, and clear once fixed."""

import asyncio
import contextlib
import socket
import time
from base64 import b64decode
from ipaddress import ip_address

import pytest

from jepsen_like.tunnel.user import ARRIVES_S, udp, why_no_laboratory
from raftstore import manage
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.network import PORT, SERVER_KEY
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import ProbeKeys, new_key
from raftstore.wireguard.kernel.probe_peer import MAGIC, TOKEN_BYTES
from raftstore.wireguard.probe import packets
from raftstore.wireguard.probe.protocol import Initiator
from tests.support.effort import IS_THOROUGH
from tests.wireguard.example_network import SERVERS, VIRTUAL_IP
from tests.wireguard.rig import sh
from tests.wireguard.running_network import RunningNetwork

pytestmark = pytest.mark.real_clock

KEYS = {
    "address": VIRTUAL_IP,
    "outer": "eth0",
    "inner": "eth0",
    "clients": ["10.8.0.0/24", "fd00:8::/64"],
    "mode": "floating",
    "masquerade": True,
    "tunnel_addresses": ["10.8.0.1"],
}
PROBE_ADDRESS = "10.8.0.0"
LOSSY_S = 1_800 if IS_THOROUGH else 10
LOSSY_TIMING = {"lease_ttl_ms": 6_000}  # longer than TCP's backoff after several losses


@pytest.fixture
def network(tmp_path):
    """A function that builds the network with a given number of gateways."""
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        yield lambda gateways=2, **options: RunningNetwork(stack, tmp_path, gateways, **options)


@pytest.fixture
def net(network):
    """Two gateways in `floating` with NAT, which have proven each other, and a witness."""
    net = network()
    net.start(**KEYS)
    net.wait_until_proven()
    return net


def own_address(name):
    return f"10.0.0.{name[-1]}"


def firewall(net, name, hook, *rules):
    chain = "".join(f"{rule}\n" for rule in (f"type filter hook {hook} priority 0", *rules))
    text = f"add table inet f\ndelete table inet f\ntable inet f {{\nchain c {{\n{chain}}}\n}}\n"
    net.machines[name].host.run("nft", "-f", "-", text=text)


def wait_for_alarm(net, name, step):
    net.wait_for_steps(name, **{step: "fails"})
    said = net.wait(lambda: (result := net.command("status")).exit_code == 6 and result.output)
    return " ".join(said.split())


def wait_for_dispute(net, prober, target, step):
    """Both gateways must warn about it."""
    sentence = f"the probe from {prober} to {target} fails at the step {step}"
    net.wait_for_steps(target, **{step: "disputed"})
    for name in (prober, target):
        net.wait(lambda name=name: sentence in str(net.status_of(name).get("warnings")))


def connect_client(net, holder):
    """Its keepalives keep it active for the rest of the test."""
    assert net.command("wireguard", "add", "alice", "--public-key", net.key).exit_code == 0
    net.wait(lambda: "alice" in net.status_of(holder)["clients"])
    net.connect()
    net.wait(lambda: net.status_of(holder)["client_counts"]["connected"])


def wait_for_holder(net, name):
    net.wait(lambda: net.status_of(name).get("address", {}).get("state") == "announced")


def test_a_source_check_in_the_network_is_the_fault_of_the_standby_alone(net):
    holder, standby = net.holder_and_standby()
    net.filter_in_switch(f'iifname "{standby}" ip saddr != {own_address(standby)} drop')
    assert f"the probe from {holder} fails at the step forwarding" in wait_for_alarm(net, standby, "forwarding")
    net.filter_in_switch()
    net.wait_until_proven()
    assert f"{holder} is unhealthy" not in net.nodes.log(holder)


def test_a_holder_that_forwards_nothing_loses_the_clients_that_it_hears_and_stays_unhealthy(net):
    broken, other = net.holder_and_standby()
    connect_client(net, broken)
    firewall(net, broken, "forward", "policy drop")
    wait_for_holder(net, other)
    assert f"`raftstore wireguard move --to {other}`" in net.nodes.log(broken)

    net.nodes.freeze(broken)
    net.wait_for_steps(other, handshake="unknown")  # The lease has lapsed, so all results are gone.
    net.nodes.thaw(broken)
    net.wait_for_steps(other, handshake="passes")
    assert net.status_of(broken)["probed"]["forwarding"] == "fails"
    assert "is healthy again" not in net.nodes.log(broken).partition("fails at the step forwarding")[2]

    firewall(net, broken, "forward", "policy accept")
    net.wait_until_proven()


def test_a_broken_standby_lowers_no_rank_but_its_own_and_returns_the_virtual_ip(network):
    net = network()
    net.start(**KEYS | {"health_address": SERVERS[4]})
    net.wait_until_proven()
    holder, standby = net.holder_and_standby()
    net.filter_in_switch(f'oifname "{standby}" ip protocol udp drop')
    sh(net.router, f"ip route add blackhole {own_address(standby)}")  # Its health_address pings then fail too.
    wait_for_dispute(net, standby, holder, "handshake")
    net.wait(lambda: net.status_of(standby)["fitness"] == "doubtful")

    net.nodes.freeze(holder)
    wait_for_holder(net, standby)
    net.nodes.thaw(holder)
    net.wait(lambda: net.status_of(standby).get("address", {}).get("state") != "announced")
    wait_for_holder(net, holder)
    assert "is unhealthy: the probe" not in net.nodes.log(holder)


def test_a_rule_that_cannot_be_read_is_found_although_the_probes_were_established(net):
    _, standby = net.holder_and_standby()
    firewall(net, standby, "input", "ct state established accept", f"meta mark 0 udp dport {PORT} drop")
    assert f"no handshake response from {own_address(standby)}:{PORT}" in wait_for_alarm(net, standby, "handshake")


def test_a_different_port_or_key_fails_the_handshake(net):
    holder, standby = net.holder_and_standby()
    (other_key := net.nodes.directory / "other.key").write_text(new_key())
    for keys in ({"port": PORT + 1}, {"key": str(other_key)}):
        net.restart(standby, **keys)
        wait_for_dispute(net, holder, standby, "handshake")
        net.restart(standby)
        net.wait_until_proven()


@pytest.mark.parametrize("address", [VIRTUAL_IP, "fd00::10"])
def test_a_standby_probes_the_virtual_ip_although_it_has_that_address(network, address):
    net = network()
    net.start(**KEYS | {"address": address})
    holder, standby = net.holder_and_standby()
    net.wait_for_steps(holder, virtual_ip="passes", handshake="passes", forwarding="passes")
    net.filter_in_switch(
        f'oifname "{holder}" {"ip6" if ":" in address else "ip"} daddr {address} udp dport {PORT} drop'
    )
    net.wait(lambda: "fails at the step virtual IP" in net.nodes.log(holder))
    net.wait_for_steps(standby, virtual_ip="passes")  # No client is heard, so the address has moved.
    assert net.status_of(holder)["probed"]["virtual_ip"] == "fails"  # Otherwise it could come back.


def test_a_gateway_that_answers_only_from_the_virtual_ip_passes(network):
    """The `wireguard-go` of Debian 13 forgets the address that a packet came to, so the routes choose the source."""
    net = network()
    for name in ("vpn-1", "vpn-2"):
        firewall(net, name, "output", f"udp sport {PORT} ip saddr set {VIRTUAL_IP} notrack")
    net.start(**KEYS | {"masquerade": False})
    _, standby = net.holder_and_standby()
    net.wait_for_steps(standby, handshake="passes")


def test_health_address_requests_a_check_of_the_return_path(network):
    net = network()
    net.start(**KEYS | {"masquerade": False, "health_address": SERVERS[4]})
    net.wait(lambda: "fails at the step return path" in net.command("status").output)
    net.wait(lambda: any(net.status_of(name)["probed"].get("return_path") == "disputed" for name in net.machines))
    sh(net.router, "ip route add 10.8.0.0/24 dev eth0")
    net.wait_until_proven()


def test_a_takeover_prefers_a_gateway_that_passes(network):
    net = network(3)
    net.start(**KEYS)
    net.wait_until_proven()
    holder, _ = net.holder_and_standby()
    # The placement is the same each time, so a first takeover shows which gateway it chooses.
    net.nodes.kill(holder)
    chosen, _ = net.holder_and_standby()
    [other] = net.machines.keys() - {holder, chosen}
    net.restart(holder)
    net.wait_until_proven()
    assert net.command("wireguard", "move", "--address", "--to", holder).exit_code == 0

    net.filter_in_switch(f'oifname "{chosen}" udp dport {PORT} drop')
    net.wait(lambda: net.status_of(chosen).get("fitness") == "doubtful")
    net.wait_for_steps(holder, virtual_ip="passes")
    net.nodes.kill(holder)
    assert net.holder_and_standby()[0] == other


def test_a_step_that_fails_everywhere_is_no_fault_of_a_gateway_until_it_has_worked(network):
    net = network()
    for name in net.machines:
        firewall(net, name, "forward", 'meta mark 0 oifname "eth0" drop')
    net.start(**KEYS)
    for name in net.machines:
        net.wait_for_steps(name, handshake="passes", tunnel="passes", forwarding="closed")
    net.wait(lambda: "no client has connected yet" in net.command("status").output)
    assert net.command("status").exit_code == 6 and all("address filters" in alarm for alarm in net.alarms())
    assert {net.status_of(name)["fitness"] for name in net.machines} == {"healthy"}

    firewall(net, "vpn-1", "forward")
    wait_for_alarm(net, "vpn-2", "forwarding")
    firewall(net, "vpn-1", "forward", 'meta mark 0 oifname "eth0" drop')
    wait_for_dispute(net, "vpn-2", "vpn-1", "forwarding")  # A prober with a fault accuses no one.


def test_a_gateway_without_probes_is_unknown_and_has_no_peer_for_them(net):
    holder, standby = net.holder_and_standby()
    net.restart(standby, probe=False)
    net.wait_for_steps(holder, handshake="unknown")
    net.wait(lambda: net.status_of(standby).get("fitness") == "healthy")
    net.wait(lambda: net.command("status").exit_code == 0)
    assert "probed" not in net.status_of(standby)
    machine = net.machines[standby]
    assert machine.sh("wg show wg0 peers; ip route show dev wg0") == ""
    assert "bytecode" not in machine.sh("tc filter show dev wg0 ingress prio 2")
    assert net.alarms() == []


def test_a_probe_is_not_a_client_and_makes_way_for_one(net):
    holder, standby = net.holder_and_standby()
    machine = net.machines[holder]
    [probe_key] = machine.sh("wg show wg0 peers").split()
    assert net.status_of(holder)["clients"] == {} and not any(net.status_of(holder)["client_counts"].values())
    for words in (["list"], ["export"]):
        said = net.command("wireguard", *words)
        assert said.exit_code == 0 and probe_key not in said.output and f"{PROBE_ADDRESS}/32" not in said.output

    added = net.command("wireguard", "add", "alice", "--public-key", net.key, "--address", PROBE_ADDRESS)
    assert added.exit_code == 0, added.output
    net.wait(lambda: f"{net.key}\t{PROBE_ADDRESS}/32" in machine.sh("wg show wg0 allowed-ips"))
    assert str(int(ip_address(PROBE_ADDRESS))) not in machine.sh("tc filter show dev wg0 ingress prio 2")
    warm = net.machines[standby]
    net.wait(lambda: f"{net.key}\t{PROBE_ADDRESS}/32" in warm.sh("wg show wg0 allowed-ips"))
    assert PROBE_ADDRESS not in warm.sh("ip route show dev wg0")  # The route of a warm client carries nothing.
    net.wait_until_proven()
    assert net.alarms() == []


def test_a_client_that_dials_a_gateways_own_address_raises_an_alarm_and_a_probe_does_not(net):
    holder, _ = net.holder_and_standby()
    assert net.command("wireguard", "add", "alice", "--public-key", net.key).exit_code == 0
    net.wait(lambda: "alice" in net.status_of(holder)["clients"])
    assert net.alarms() == []
    net.connect(own_address(holder))
    [warning] = net.wait(lambda: net.status_of(holder)["warnings"])
    assert f"own address ({own_address(holder)})" in warning and "a failover: alice;" in warning
    health = asyncio.run(manage.check_health(manage.Cluster(net.nodes.directory / CONFIG_NAME)))
    assert health.causes == [manage.Cause.GATEWAY_WARNS]  # for which there is an alert rule


def test_removed_parts_of_the_probe_peer_are_restored_without_an_alarm(net):
    machine = net.machines["vpn-1"]
    [probe_key] = machine.sh("wg show wg0 peers").split()
    machine.sh(f"ip route del {PROBE_ADDRESS} dev wg0; wg set wg0 peer {probe_key} remove")
    net.wait(lambda: PROBE_ADDRESS in machine.sh("ip route show dev wg0"))
    net.wait_until_proven()


@pytest.mark.timeout(LOSSY_S + 300)
def test_lost_packets_raise_no_alarm(network):
    """The switch loses every twentieth packet, whether it belongs to a probe, a ping or Raft."""
    net = network(timing=LOSSY_TIMING)
    net.start(**KEYS | {"health_address": SERVERS[4]})
    net.wait_until_proven()
    holder, standby = net.holder_and_standby()
    for hook in ("prerouting", "output"):
        rules = f"type filter hook {hook} priority 0; numgen random mod 20 0 counter drop;"
        net.router.run("nft", "-f", "-", text=f"table bridge lossy {{ chain of_{hook} {{ {rules} }}; }}")
    end_s = time.monotonic() + LOSSY_S

    def has_lasted():
        assert net.alarms() == []
        assert all(
            {"fails", "disputed"}.isdisjoint(net.status_of(name)["probed"].values()) for name in (holder, standby)
        )
        return time.monotonic() > end_s

    wait_until(has_lasted, within_s=2 * LOSSY_S, poll_s=1.0)
    assert "packets 0 " not in sh(net.router, "nft list chain bridge lossy of_prerouting")
    holder, _ = net.holder_and_standby()
    net.wait_for_steps(holder, forwarding="passes", virtual_ip="passes", return_path="passes")


def test_the_key_of_a_probe_opens_nothing_else(net):
    """Anyone who has server.key can derive it.

    The allowed packet is sent last, so the others have had time to arrive.
    """
    holder, standby = net.holder_and_standby()
    net.nodes.freeze(standby)  # Its own probes would take over the session.
    keys = ProbeKeys(SERVER_KEY)
    initiator = Initiator(b64decode(keys.private_key(holder)), b64decode(keys.gateway_key))
    own, allowed = ip_address(PROBE_ADDRESS), MAGIC + bytes(TOKEN_BYTES)
    machine = net.machines[holder]
    with (
        udp(net.router, "10.0.0.254") as tunnel,
        udp(net.router, SERVERS[4], PORT) as inside_host,
        udp(machine.host, "10.8.0.1", 53) as service,
        udp(net.machines[standby].host, own_address(standby), 53) as service_of_prober,
    ):
        tunnel.settimeout(ARRIVES_S)
        tunnel.connect((own_address(holder), PORT))
        tunnel.send(initiator.initiation(2 * 10**18))
        while not initiator.is_established:
            initiator.receive(tunnel.recv(2048), 0)
        receivers = (inside_host, service, service_of_prober)
        pings = echoes(net)
        for host, port in (receiver.getsockname() for receiver in receivers):
            for payload in (allowed, b"?"):
                tunnel.send(initiator.seal(packets.datagram(own, ip_address(host), 4_000, port, payload)))
        tunnel.send(initiator.seal(packets.echo_request(own, ip_address(SERVERS[4]), b"?")))
        tunnel.send(initiator.seal(packets.echo_request(own, ip_address("10.8.0.1"), b"last")))
        answer = initiator.receive(tunnel.recv(2048), 0)
        assert packets.read_echo_reply(answer.packet).token == b"last"
        assert echoes(net) == pings
        for receiver in receivers:
            with pytest.raises(BlockingIOError):
                receiver.recv(2048, socket.MSG_DONTWAIT)


def echoes(net):
    return sh(net.router, "nstat -asz IcmpInEchos | awk '/Echos/ { print $2 }'")
