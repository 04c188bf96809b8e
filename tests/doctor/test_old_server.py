"""`examine` assesses the machine of a running WireGuard server as it will be when that server has stopped.

Each prediction is compared with what is found after `wg-quick down`.
"""

import os
import socket

import pytest

from raftstore.doctor import Verdict, examine
from raftstore.system import programs
from raftstore.testing.devices import why_no_tunnel
from raftstore.testing.files import write_cluster
from raftstore.wireguard.clients.keys import new_key
from tests.doctor.rig import NETWORK, STATE
from tests.wireguard.documented import UFW

pytestmark = pytest.mark.real_clock

KEY = new_key()
VIRTUAL_IP = "203.0.113.100"
OF_THE_GATEWAY = {"eBPF", "devices", "port", "firewall", "routes"}
SHUT = "iptables -P FORWARD DROP"
NFT_SHUT = (
    "nft 'table inet f { chain vpn {}; chain c { type filter hook forward priority 0; policy drop; jump vpn; }; }'"
)
ANSWERS = "-m state --state RELATED,ESTABLISHED"


class ServerMachine:
    def __init__(self, host, directory):
        self.host = host
        self._directory = directory
        self.file = directory / "wg0.conf"
        (directory / "server.key").write_text(KEY)
        keys = {"mode": "floating", "address": VIRTUAL_IP, "clients": ["10.8.0.0/24"], "masquerade": True}
        keys |= {"tunnel_addresses": ["10.8.0.1"]}
        self._config = write_cluster(directory, {"vpn-1": {"peer": "10.20.0.2:7400"}}, wireguard=keys)

    def sh(self, script):
        return programs.run("sh", "-ec", script, within=self.host.enter)

    def write(self, up="true", down="true", device="wg0"):
        self.file = self._directory / f"{device}.conf"
        interface = f"[Interface]\nPrivateKey = {KEY}\nListenPort = 51820\nAddress = 10.8.0.1/24"
        self.file.write_text(f"{interface}\nPostUp = {up}\nPostDown = {down}\n")

    def start(self, *lines, **keys):
        self.write(*lines, **keys)
        self.sh(f"ip address add {VIRTUAL_IP}/24 dev eth0; wg-quick up {self.file} >{os.devnull} 2>&1")

    def stop(self):
        self.sh(f"wg-quick down {self.file}; ip address del {VIRTUAL_IP}/24 dev eth0")

    def complaints(self, **options):
        report = self.host.inside(lambda: examine(self._config, timeout_s=60, **options))
        return [each for each in report.checks if each.name in OF_THE_GATEWAY and each.verdict is not Verdict.OK]

    def forecast(self):
        return self.complaints(replacing=self.file)


@pytest.fixture
def machine(bare_host, tmp_path):
    if why := why_no_tunnel():
        pytest.skip(why)
    if missing := [name for name in ("nft", "iptables", "ufw", "wg-quick") if programs.which(name) is None]:
        pytest.skip(f"not installed: {missing}")
    made = ServerMachine(bare_host, tmp_path)
    made.sh("mount -t tmpfs tmpfs /run; mkdir /run/wireguard")
    made.sh("cd /proc/sys/net; echo 0 > ipv4/ip_forward; echo 0 > ipv6/conf/all/forwarding")
    bare_host.run("ip", "-batch", "-", text=NETWORK)
    yield made
    made.sh("for device in $(wg show interfaces); do ip link del $device; done")


def added_and_deleted(*rules):
    return tuple("; ".join(f"iptables {action} {rule}" for rule in rules) for action in ("-A", "-D"))


@pytest.mark.parametrize("device", ["wg0", "vpn"])
def test_what_the_switchover_resolves_is_not_reported_and_nothing_is_modified(machine, tmp_path, device):
    up, down = added_and_deleted("FORWARD -i %i -j ACCEPT", "POSTROUTING -t nat -o eth0 -j MASQUERADE")
    forwarding = "sysctl -w net.ipv4.ip_forward="
    machine.start(f"{forwarding}1; {up}", f"{down}; {forwarding}0; echo > {tmp_path}/ran", device=device)
    assert len(machine.complaints()) >= 3
    everything = f"{STATE}; nft --stateless list ruleset; wg; cat /proc/sys/net/ipv4/ip_forward"
    before = machine.sh(everything)
    assert machine.forecast() == []
    assert machine.sh(everything) == before and not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("firewall", "up", "down"),
    [
        (SHUT, *added_and_deleted("FORWARD -i %i -j ACCEPT", "FORWARD -o %i -j ACCEPT")),
        (
            SHUT,
            f"iptables -I FORWARD 1 -s 10.8.0.1/24,172.16.7.0/24 -j ACCEPT && iptables -A FORWARD {ANSWERS} -j ACCEPT",
            "/sbin/iptables -w --delete FORWARD --source 10.8.0.1/24,172.16.7.0/24 --jump ACCEPT 2>/dev/null || true",
        ),
        (
            "iptables -P INPUT DROP; iptables -A INPUT -i lo -j ACCEPT",
            *added_and_deleted("INPUT -p udp --dport 51820 -m comment --comment 'a b' -j ACCEPT"),
        ),
        (SHUT, "iptables -P FORWARD ACCEPT", SHUT),
        (SHUT, "iptables -A FORWARD -j ACCEPT", "iptables -F"),
        (NFT_SHUT, "nft add rule inet f vpn accept", "nft flush chain inet f vpn"),
        (f"{UFW}; ufw allow 51820", "ufw route allow in on %i", "ufw route delete allow in on %i"),
        (f"{UFW}; ufw route allow in on wg0", "ufw allow 51820/udp", "ufw delete allow 51820/udp"),
    ],
    ids=["usual", "spelling", "port", "policy", "flush", "nft", "ufw-route", "ufw-port"],
)
def test_traffic_that_only_the_server_allows_is_a_problem_while_it_runs(machine, firewall, up, down):
    machine.sh(firewall)
    machine.start(up, down)
    assert not [check for check in machine.complaints() if check.name == "firewall"]
    [foreseen] = machine.forecast()
    assert (foreseen.name, foreseen.verdict) == ("firewall", Verdict.PROBLEM)
    assert foreseen.detail.startswith(f"without the server of {machine.file}, the firewall ")
    machine.stop()
    assert [check for check in machine.complaints() if check.name == "firewall"]


@pytest.mark.parametrize(
    ("up", "down"),
    [
        added_and_deleted("FORWARD -j LOG", "FORWARD -i %i -j REJECT"),
        (
            "nft 'table ip w { chain c { type filter hook forward priority 0 ; policy drop ; } ; }'",
            "nft delete table w",
        ),
        (SHUT, "nft flush ruleset"),
    ],
    ids=["iptables", "table", "ruleset"],
)
def test_traffic_that_only_the_server_drops_is_not_a_problem(machine, up, down):
    machine.sh(up.replace("%i", "wg0"))
    machine.start("true", down)
    assert [check for check in machine.complaints() if check.name == "firewall"]
    assert machine.forecast() == []
    machine.stop()
    assert not [check for check in machine.complaints() if check.name == "firewall"]


def test_a_rule_lost_at_the_next_boot_is_a_problem_until_the_advice_is_followed(machine):
    machine.sh(SHUT)
    machine.start("iptables -A FORWARD -i %i -j ACCEPT; iptables -A FORWARD -o %i -j ACCEPT")
    [foreseen] = machine.forecast()
    assert foreseen.verdict is Verdict.PROBLEM
    machine.sh("\n".join(foreseen.remedy.split("`")[1::2]))
    assert machine.forecast() == []


@pytest.mark.parametrize(
    "command",
    ["/etc/wireguard/down.sh %i", "firewall-cmd --remove-port 51820/udp", "iptables -D FORWARD -i $A -j ACCEPT"],
)
def test_a_command_that_cannot_be_interpreted_is_reported(machine, command):
    machine.write("true", command)
    [check] = machine.forecast()
    assert check.verdict is Verdict.UNCHECKED and f"line 6: cannot determine what `{command}` does" in check.detail


def test_a_port_without_the_servers_device_may_be_that_of_its_container(machine):
    machine.write()
    with machine.host.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as proxy:
        proxy.bind(("0.0.0.0", 51820))
        [check] = machine.forecast()
    assert check.verdict is Verdict.WARNING and "container" in check.remedy


def test_a_device_of_another_server_remains_a_conflict(machine):
    machine.start()
    machine.file.write_text(machine.file.read_text().replace(KEY, new_key()))
    assert [check for check in machine.forecast() if "wg0 already exists" in check.detail]
