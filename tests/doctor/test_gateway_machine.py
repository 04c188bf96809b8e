"""`examine` on a gateway machine, simulated by a network namespace."""

import ctypes
import platform
from dataclasses import replace
from pathlib import Path

import pytest

from raftstore import ClusterConfig
from raftstore.doctor import Report, Verdict, examine, kernel, watch
from raftstore.system import programs
from raftstore.testing.files import write_cluster, write_config
from raftstore.testing.namespace import Namespace
from tests.doctor.rig import STATE, examined, problems, saying

pytestmark = pytest.mark.real_clock

ARP_INSPECTION = """table arp switch { chain port {
    type filter hook input priority 0; limit rate over 10/second burst 5 packets counter
}; }"""
# It has the tunnel address 10.20.128.1, and answers for its client 10.20.128.2 by proxy ARP.
OTHER_GATEWAY = """
echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore
echo 0 > /proc/sys/net/ipv4/neigh/lan/proxy_delay
ip link set lan up; ip address add 10.20.0.3/16 dev lan
ip link add tunnel up type veth peer name far; ip link set far up; ip address add 10.20.128.1 dev tunnel
ip route add 10.20.128.2 dev tunnel; ip neigh add proxy 10.20.128.2 dev lan
"""


def test_with_an_announce_program_there_is_no_advice_for_a_lan(host: Namespace, config: ClusterConfig) -> None:
    """A provider's image has put the virtual IP on the interface, and the program moves the clients' route."""
    config = replace(config, wireguard=replace(config.wireguard, mode="floating", clients=("10.99.0.0/24",)))
    host.run("ip", "address", "add", config.wireguard.address, "dev", config.wireguard.outer)
    for has_program in (False, True):
        details = str(examined(host, config, has_announce_program=has_program))
        assert ("is also an address of" in details) == ("need a route" in details) == (not has_program)


def test_a_healthy_machine_has_no_problem_and_is_left_unchanged(host: Namespace, config: ClusterConfig) -> None:
    before = programs.run("sh", "-c", STATE, within=host.enter)
    report = examined(host, config)
    assert not problems(report), report
    assert {check.name for check in report.checks if check.verdict is Verdict.UNCHECKED} <= {"firewall"}  # without nft
    assert {"programs", "kernel", "eBPF", "devices", "firewall", "routes"} <= {check.name for check in report.checks}
    assert programs.run("sh", "-c", STATE, within=host.enter) == before


@pytest.mark.parametrize(
    ("fault", "name", "words"),
    [
        ("ip link del eth0", "devices", "there is no network device eth0"),
        ("ip link add wg0 type bridge", "devices", "wg0 already exists"),
        ("umount /sys/fs/bpf; mount -t tmpfs tmpfs /sys/fs/bpf", "eBPF", "is not a bpffs"),
        ("tc qdisc add dev eth0 ingress", "eBPF", "clsact"),
        ("ip address del 10.20.0.2/16 dev eth1", "address", "needs 10.20.0.2, which this machine does not have"),
    ],
)
def test_a_fault_is_reported_with_its_fix(host, config: ClusterConfig, fault: str, name: str, words: str) -> None:
    host.run("sh", "-ec", fault)
    report = examined(host, config)
    assert [check for check in problems(report) if check.name == name and words in check.detail and check.remedy], (
        report
    )


@pytest.mark.parametrize(
    ("keys", "set_up"),
    [
        ({"mode": "floating", "masquerade": True, "clients": ["10.8.0.0/24"], "inner": "eth0"}, "true"),
        ({"mode": "balanced", "health_port": 8080}, "true"),
        ({"mode": "balanced", "address": "", "endpoint": "vpn.example.org"}, "true"),
        (
            {"tunnel_addresses": ["10.20.128.1"]},
            "ip tuntap add wg0 mode tun; ip link set wg0 alias raftstore-vpn-2; ip address add 10.20.128.1 dev wg0",
        ),
    ],
)
def test_a_healthy_machine_gets_no_warning_in_any_mode(
    host: Namespace, config: ClusterConfig, keys, set_up: str
) -> None:
    if programs.which("nft") is None:
        pytest.skip("nft must be installed")
    host.run("sh", "-ec", set_up)
    wireguard = {"address": "203.0.113.100", "clients": ["10.20.128.0/24"], **keys}
    changed = write_config(config.base_dir / "other.conf", {"vpn-2": {"peer": "10.20.0.2:7400"}}, wireguard=wireguard)
    of_gateway = {"programs", "eBPF", "devices", "firewall", "routes", "port"}
    report = examined(host, changed)
    assert {check.verdict for check in report.checks if check.name in of_gateway} == {Verdict.OK}, report


def test_a_firewall_that_drops_forwarded_packets_is_a_problem(host: Namespace, config: ClusterConfig) -> None:
    if programs.which("nft") is None:
        pytest.skip("nft must be installed")
    host.run("nft", "-f", "-", text="table inet f { chain c { type filter hook forward priority 0; policy drop; }; }")
    assert {check.name for check in problems(examined(host, config))} == {"firewall"}


def test_a_missing_program_is_reported_with_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernel, "which", lambda program: None if program == "wg" else program)
    [check] = kernel.check_programs(["ip", "wg"])
    assert check.verdict is Verdict.PROBLEM and "apt install wireguard-tools" in check.remedy


@pytest.mark.parametrize(("masquerade", "verdict"), [(False, Verdict.WARNING), (True, Verdict.PROBLEM)])
def test_a_gateway_without_nft_is_told_to_install_it(host, config, monkeypatch, masquerade, verdict) -> None:
    monkeypatch.setattr(kernel, "which", lambda program: None if program == "nft" else programs.which(program))
    config = replace(config, wireguard=replace(config.wireguard, masquerade=masquerade))
    check = saying(examined(host, config), "nft is not installed")
    assert check.verdict is verdict and "apt install nftables" in check.remedy


def test_the_devices_of_a_hook_are_checked(host: Namespace, tmp_path: Path) -> None:
    config = write_cluster(tmp_path, {"vpn-2": {"peer": "10.20.0.2:7400", "api": "tcp:10.20.0.2:7500"}})
    [problem] = problems(examined(host, config, gated_devices=["eth0", "tun0"]))
    assert problem.detail == "there is no network device tun0"


def test_the_machine_finds_its_node_and_those_that_it_cannot_reach(host: Namespace, tmp_path: Path) -> None:
    """Hosts of keepalived may bind any address, which must not make them match every node."""
    nodes = {f"vpn-{n}": {"peer": f"10.20.0.{n}:7400", "api": f"tcp:10.20.0.{n}:7500"} for n in (2, 3)}
    config = write_cluster(tmp_path, nodes)
    host.run("sh", "-ec", "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind; ip route add unreachable 10.20.0.3")
    report = examined(host, config)
    assert report.node_ids == ("vpn-2",)
    assert saying(report, "peer of vpn-3, 10.20.0.3:7400, cannot be reached").verdict is Verdict.PROBLEM

    host.run("ip", "address", "flush", "dev", "eth1")
    assert "--node" in problems(examined(host, config))[0].remedy
    config.node("vpn-3").key.unlink()
    assert examined(host, config).node_ids == ("vpn-2",)


def test_an_unprivileged_user_learns_what_was_not_checked(host: Namespace, config: ClusterConfig) -> None:
    config.base_dir.chmod(0o755)
    examined(host, config)  # This imports everything needed from paths that the user cannot read.

    def as_nobody() -> Report:
        number = {"x86_64": 117, "aarch64": 147}[platform.machine()]  # setresuid, but for this thread alone
        if ctypes.CDLL(None).syscall(number, 65534, 65534, 65534):
            pytest.skip("this process may not become the user nobody")
        return examine(config, timeout_s=60)

    report = host.inside(as_nobody)
    assert not problems(report), report
    unchecked = {check.name for check in report.checks if check.verdict is Verdict.UNCHECKED}
    assert {"key", "eBPF", "firewall"} <= unchecked
    assert saying(report, "is valid until").verdict is Verdict.OK


def test_a_range_with_a_router_or_a_named_node_is_reported(host: Namespace, config: ClusterConfig, addresses) -> None:
    addresses.append("10.20.128.7")
    host.run("ip", "route", "replace", "default", "via", "10.20.128.254")
    nodes = {"vpn-2": {"peer": "10.20.0.2:7400"}, "vpn-3": {"peer": "gateway.example:7400"}}
    wireguard = {"address": "203.0.113.100", "clients": ["10.20.128.0/24"]}
    changed = write_config(config.base_dir / "other.conf", nodes, wireguard=wireguard)
    report = host.inside(lambda: examine(changed, "vpn-2", timeout_s=2))
    assert "router for 0.0.0.0/0" in saying(report, "contains 10.20.128.254").detail
    assert saying(report, "contains 10.20.128.7, which is the address of node vpn-3").verdict is Verdict.WARNING


@pytest.mark.parametrize(
    ("tunnel_address", "words"),
    [
        ("10.20.128.254", "this machine's router for 0.0.0.0/0, so this gateway cannot reach that router"),
        ("10.20.0.3", "node vpn-3, so the other gateways cannot reach that node"),
        ("10.20.0.2", "node vpn-2, so the other gateways cannot reach that node"),
    ],
)
def test_a_tunnel_address_that_is_in_use_is_a_problem_also_for_a_running_gateway(host, config, tunnel_address, words):
    host.run("ip", "route", "replace", "default", "via", "10.20.128.254")
    nodes = {"vpn-2": {"peer": "10.20.0.2:7400"}, "vpn-3": {"peer": "10.20.0.3:7400"}}
    wireguard = {"address": "203.0.113.100", "clients": ["10.20.128.0/24"], "tunnel_addresses": [tunnel_address]}
    changed = write_config(config.base_dir / "other.conf", nodes, wireguard=wireguard)
    check = saying(host.inside(lambda: examine(changed, "vpn-2", needs_others=False)), tunnel_address + " is")
    assert check.verdict is Verdict.PROBLEM and words in check.detail
    assert check in host.inside(lambda: watch.find_objections(changed, "vpn-2", (), has_gate=True))


def test_a_single_gateway_may_use_its_own_address_in_the_tunnel(host: Namespace, config: ClusterConfig) -> None:
    assert not problems(
        examined(host, replace(config, wireguard=replace(config.wireguard, tunnel_addresses=("10.20.0.2",))))
    )


def test_machines_in_the_clients_range_are_named_but_not_the_clients_of_another_gateway(host, config) -> None:
    lan = Namespace()
    try:
        host.ip("link del eth0", "link add eth0 up type veth peer name eth2", "link set eth2 up")
        host.ip("address add 203.0.113.2/24 dev eth0", "route add default via 203.0.113.254")
        host.ip(f"link add eth1 up type veth peer name lan netns {lan.pid}", "address add 10.20.0.2/16 dev eth1")
        lan.run("sh", "-ec", OTHER_GATEWAY)
        host.run("ping", "-c", "1", "-w", "30", "10.20.0.3")
        host.run("sh", "-c", "ping -c 1 -w 1 10.20.128.2; ip neigh show 10.20.128.2 | grep lladdr")
        config = replace(config, wireguard=replace(config.wireguard, clients=("10.20.128.0/28",)))
        assert saying(examined(host, config, scan=True), "no other machine on eth1").verdict is Verdict.OK

        lan.ip(*(f"address add 10.20.128.{number}/16 dev lan" for number in (3, 14)))
        assert not [check for check in examined(host, config).checks if "other machines on eth1" in check.detail]
        lan.run("nft", "-f", "-", text=ARP_INSPECTION)
        report = examined(host, config, scan=True)
        lan.run("sh", "-c", "nft list ruleset | grep 'counter packets 0 '")  # The switch's limit was never exceeded.
        assert saying(report, "use 10.20.128.3, 10.20.128.14 in the clients' range").verdict is Verdict.WARNING
        assert not problems(report), report

        routed = replace(config, wireguard=replace(config.wireguard, clients=("10.8.0.0/24",)))
        lan.ip("address add 10.8.0.3/24 dev lan")
        checks = examined(host, routed, scan=True).checks
        assert not [check for check in checks if "on eth1" in check.detail and check.name == "address"]
    finally:
        lan.kill()
