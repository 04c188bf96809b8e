"""What `uninstall` removes from the kernel, in network namespaces."""

import fcntl
import os
import shutil
import socket
import struct
from dataclasses import replace
from pathlib import Path

import pytest

from raftstore.config import ClusterConfig
from raftstore.gate import FOR_GOOD, Gate
from raftstore.gate.links import tcx_programs
from raftstore.install import InstallError, uninstall
from raftstore.install.machine import Machine
from raftstore.install.uninstalling import clear_kernel
from raftstore.system import bpf
from raftstore.system.clock import SystemClock
from raftstore.system.programs import CommandError, which
from raftstore.testing.network import CLIENTS, PORT, SHARED
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel.removal import current_sysctls
from tests.support.foreign_programs import need_tcx
from tests.wireguard.conftest import made_site

pytestmark = pytest.mark.real_clock

PLAIN = ClusterConfig.from_dict({"cluster": "vpn", "node": [{"id": "vpn-1", "peer": "10.20.0.1:7000"}]})
TUNSETIFF, IFF_TUN = 0x400454CA, 1  # from <linux/if_tun.h>
HAS_NFT = which("nft") is not None
EVERYTHING = f"""
    exec 2>&1
    (ip -brief address; ip rule; ip -6 rule; ip neigh show proxy; ip route show table all; tc qdisc
    ip maddress show dev outer | grep 03:bf || true; ls /sys/fs/bpf; {"nft list ruleset" if HAS_NFT else ":"}
    for device in outer inner; do tc filter show dev $device ingress; tc filter show dev $device egress; done
    cd /proc/sys/net; grep . ipv*/conf/*/*forwarding ipv*/conf/*/a[rc]* ipv*/*/*/proxy_* ipv4/conf/*/send_redirects) |
    sed 's/fe80::[^ ]*//' | grep -v -e wg0 -e '^local  ' -e '^anycast'
"""


@pytest.fixture
def gateway(tmp_path):
    """A gateway that has not been started. Its machine does not route."""
    with made_site(tmp_path, 1) as site:
        site.first.sh("cd /proc/sys/net; echo 0 > ipv4/ip_forward; echo 0 > ipv6/conf/all/forwarding")
        yield site.first


def everything(gateway):
    return sorted(" ".join(line.split()) for line in gateway.sh(EVERYTHING).splitlines())


def bpffs_of(gateway):
    return f"/proc/{gateway.host.pid}/root/sys/fs/bpf"


def open_gate(gateway, *, name="vpn-1", tunnel=None, port=PORT, ranges=()):
    def attach():
        gate = Gate.open(name, watch=True)
        if tunnel:
            gate.attach_tunnel(tunnel)
        gate.attach_port("outer", port)
        for clients in ranges:
            gate.attach_addresses("inner", clients)
        gate.open_until(SystemClock.now_ns() + 300 * 10**9)
        return gate

    gate = gateway.host.inside(attach)
    Path(bpffs_of(gateway), f"raftstore-{name}+lock").mkdir()
    return gate


def clear(gateway, settings=None, sysctls=(), **arguments):
    config = replace(PLAIN, wireguard=settings)
    return gateway.host.inside(lambda: clear_kernel(config, config.nodes[0], "/sys/fs/bpf", dict(sysctls), **arguments))


@pytest.mark.parametrize(("mode", "address"), [("shared", SHARED[0]), ("balanced", SHARED[1])])
def test_the_kernel_is_restored_and_no_peer_outlives_the_gate(gateway, mode, address):
    gateway.sh("""
        ip neigh add proxy 10.20.128.99 dev inner; ip rule add priority 82 from 10.9.0.0/16 lookup 7
        ip route add 10.9.0.0/16 dev inner table 5182; echo 1 > /proc/sys/net/ipv4/conf/inner/forwarding
    """)
    open_gate(gateway, name="vpn-1-b", port=PORT + 1)
    before = everything(gateway)
    sysctls = gateway.host.inside(lambda: current_sysctls(gateway.settings))
    gateway.start(mode=mode, address=address, masquerade=HAS_NFT, tunnel_addresses=("10.20.128.1",))
    gate = open_gate(gateway, tunnel="wg0", ranges=CLIENTS)
    gateway.run(gateway.carry(public_key(new_key()), ("10.20.128.2", "fd02::8:2")))
    gateway.end_process()
    gateway.sh("echo 0 > /proc/sys/net/ipv4/conf/all/send_redirects")  # as the kernel's WireGuard does

    running = everything(gateway)
    planned = clear(gateway, gateway.settings, sysctls, dry_run=True)
    assert everything(gateway) == running != before and gate.deadline_ns

    def check_order(step):
        assert gate.deadline_ns == 0
        assert step.startswith("remove the device wg0") or "wg0" not in dict(socket.if_nameindex()).values()

    assert clear(gateway, gateway.settings, sysctls, progress=check_order) == [
        s for s in planned if "gate from wg0" not in s
    ]
    assert everything(gateway) == before
    assert clear(gateway, gateway.settings, sysctls) == []


@pytest.mark.parametrize("name", ["raftstore-vpn-1-rules", "raftstore-vpn-1+drops"])
def test_the_pin_of_a_process_that_was_killed_while_it_attached_a_filter_is_removed(gateway, name):
    before = everything(gateway)
    open_gate(gateway)
    program = bpf.load_filter(bpf.assemble("mov r0 -1\n exit"))
    gateway.host.inside(lambda: bpf.pin(program, f"/sys/fs/bpf/{name}"))
    os.close(program)
    clear(gateway)
    assert everything(gateway) == before


def test_a_foreign_device_and_address_are_kept(gateway):
    gateway.sh(f"ip address add {SHARED[0]} dev lo")
    gateway.start()
    gateway.end_process()
    clear(gateway, gateway.settings)
    gateway.sh("ip link add wg0 type veth")
    assert clear(gateway, gateway.settings) == []
    assert SHARED[0] in gateway.sh("ip address show dev lo") and gateway.sh("ip link show wg0")


def test_the_gate_of_another_vpn_stays_closed_until_that_vpn_has_stopped(gateway):
    before = everything(gateway)
    gate = open_gate(gateway, tunnel="wg0", port=1194)
    gated = everything(gateway)
    with gateway.host.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as vpn:
        gateway.sh("ip link set wg0 up")
        with pytest.raises(InstallError, match="the device wg0 may still have clients"):
            clear(gateway)
        gateway.sh("ip link del wg0")
        vpn.bind(("", 1194))
        with pytest.raises(InstallError, match="a program is still listening on UDP port 1194"):
            clear(gateway)
        assert everything(gateway) == gated and gate.deadline_ns == 0
    gateway.sh("ip tuntap add tun0 mode tun; ip link set tun0 up")  # No process is attached to it.
    gateway.host.inside(lambda: gate.attach_tunnel("tun0"))
    assert "remove the gate from tun0" in clear(gateway)
    gateway.sh("ip link del tun0")
    assert everything(gateway) == before


def test_a_tunnel_that_is_down_keeps_its_gate_while_its_vpn_runs(gateway):
    def start_vpn():
        tun = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"tun0", IFF_TUN))
        return tun

    gateway.sh("ip tuntap add tun0 mode tun")
    open_gate(gateway, tunnel="tun0")
    vpn = gateway.host.inside(start_vpn)
    try:
        with pytest.raises(InstallError, match="the device tun0 may still have clients"):
            clear(gateway)
    finally:
        os.close(vpn)
    assert "remove the gate from tun0" in clear(gateway)


def test_a_gate_is_not_taken_for_removed_because_tc_is_missing(gateway, monkeypatch):
    open_gate(gateway, tunnel="wg0")
    find = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name, **more: None if name == "tc" else find(name, **more))
    with pytest.raises(CommandError, match="the command tc is not installed"):
        clear(gateway)
    assert Path(bpffs_of(gateway), "raftstore-vpn-1").exists()


def test_tcx_links_count_without_their_filters(gateway):
    need_tcx(gateway.host)
    before = everything(gateway)
    open_gate(gateway, port=1194)
    gateway.sh("tc qdisc del dev outer clsact")
    with gateway.host.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as vpn:
        vpn.bind(("", 1194))
        with pytest.raises(InstallError, match="a program is still listening on UDP port 1194"):
            clear(gateway)
    assert "remove the gate from outer" in clear(gateway)
    assert gateway.host.inside(lambda: tcx_programs("/sys/fs/bpf", "outer", "ingress")) == {}
    assert everything(gateway) == before


def test_a_permanently_open_gate_is_simply_removed(gateway):
    gate = open_gate(gateway, tunnel="wg0")
    gateway.sh("ip link set wg0 up")
    gate.open_until(FOR_GOOD)
    assert "remove the gate from wg0" in clear(gateway) and gate.deadline_ns == FOR_GOOD


def uninstall_without_a_node(gateway, root, **arguments):
    return gateway.host.inside(lambda: uninstall(Machine(root, owner=os.geteuid()), **arguments))


@pytest.mark.parametrize("missing", ["nothing", "tc", "the pins", "the filters"])
def test_a_machine_without_a_node_names_a_gate_that_it_leaves_alone(gateway, tmp_path, monkeypatch, missing):
    """Such is the host of a container. A user without privileges cannot see the pins."""
    assert uninstall_without_a_node(gateway, tmp_path).notes == ()
    gate = open_gate(gateway, name="vpn-tunnel")
    if missing == "tc":
        monkeypatch.setattr("raftstore.install.gate_remains.which", lambda _: None, raising=False)
    elif missing == "the pins":
        gateway.sh("mount -t tmpfs tmpfs /sys/fs/bpf")
    elif missing == "the filters":
        need_tcx(gateway.host)
        gateway.sh("tc qdisc del dev outer clsact")
    before = everything(gateway)
    with pytest.raises(InstallError, match="The gate of vpn-tunnel stays"):
        uninstall_without_a_node(gateway, tmp_path)
    [note] = uninstall_without_a_node(gateway, tmp_path, dry_run=True).notes
    assert "The gate of vpn-tunnel stays" in note
    assert everything(gateway) == before and gate.deadline_ns


def test_a_gate_that_was_removed_by_hand_is_not_named(gateway, tmp_path):
    """The manual's commands leave its deadline pinned."""
    open_gate(gateway)
    gateway.sh("tc qdisc del dev outer clsact; rm -f /sys/fs/bpf/raftstore-vpn-1-_*")
    assert uninstall_without_a_node(gateway, tmp_path).notes == ()


def test_an_installed_node_is_uninstalled_beside_a_gate_that_is_named(gateway, desk, host):
    host.install(desk.bundle())
    host.change(bpffs="/sys/fs/bpf")
    open_gate(gateway, name="vpn-2")
    open_gate(gateway, name="other", port=PORT + 1)
    for dry_run in (True, False):
        removed = gateway.host.inside(lambda dry_run=dry_run: host.uninstall(dry_run=dry_run))
        assert "remove the gate from outer" in removed.steps
        assert [note.split()[3] for note in removed.notes if note.startswith("The gate of")] == ["other"]
