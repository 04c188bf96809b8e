"""Sends packets through a gate, in network namespaces that disappear with this process.

No packet may pass after the deadline. To check this without waiting, each test first sends the packet that must not
pass, and then one that may. Once the second has arrived, the first can no longer arrive.
"""

import contextlib
import os
import platform
import shutil
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from fcntl import ioctl
from ipaddress import ip_address
from pathlib import Path

import pytest

from raftstore.errors import InvalidArgument
from raftstore.gate import FOR_GOOD, OPEN_MAX_NS, Gate, GateError
from raftstore.gate.links import pinned_links
from raftstore.system.clock import SystemClock
from raftstore.system.programs import CommandError
from raftstore.testing.child import python_environment
from tests.gateway.gate_rig import AGENT, FAR, NEAR, OTHER_PORT, PORT, LinkedHosts, family, is_empty

pytestmark = pytest.mark.real_clock

SOON_S = 0.01
MINUTE_NS = 60 * 10**9
now = SystemClock.now_ns


# --- the deadline ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", [0, 1], ids=["ipv4", "ipv6"])
@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_no_packet_passes_after_the_deadline_of_a_stopped_or_killed_process(
    site: LinkedHosts, number: signal.Signals, host: int
) -> None:
    """The process cannot close the gate. A later process finds the old deadline, and can reopen the gate."""
    sender, receiver = site.udp(site.far, FAR[host]), site.udp(site.near, NEAR[host])
    arrived: list[int] = []

    def send() -> int:
        """Send the current time and return it. Collect whatever arrives."""
        sent = now()
        sender.sendto(struct.pack("Q", sent), receiver.getsockname())
        with contextlib.suppress(TimeoutError):
            arrived.append(*struct.unpack("Q", receiver.recv(8)))
        return sent

    receiver.settimeout(SOON_S)
    command = [*site.near.enter, sys.executable, "-c", AGENT, site.bpffs]
    with subprocess.Popen(
        command, env=python_environment(), text=True, bufsize=1, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as agent:
        try:
            while not arrived:
                agent.stdin.write("renew\n")
                assert agent.stdout.readline() == "renewed\n"
                send()
            agent.send_signal(number)
            os.waitid(os.P_PID, agent.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

            deadline = site.gate.deadline_ns
            while send() < deadline:
                pass
            for _ in range(5):
                send()
            site.gate.open_until(now() + MINUTE_NS)
            again = send()
            while again not in arrived:
                send()
            assert [sent for sent in arrived if deadline <= sent < again] == []
        finally:
            agent.kill()


def test_a_time_that_cannot_be_a_lease_expiry_is_refused(site: LinkedHosts) -> None:
    """The wall clock is decades ahead, and would leave the gate open that long."""
    for wrong in (SystemClock().wall_ms() * 10**6, now() + 2 * OPEN_MAX_NS, -1):
        with pytest.raises(InvalidArgument, match="boottime_ns"):
            site.gate.open_until(wrong)
    assert site.gate.deadline_ns == 0


def test_a_gate_left_by_an_earlier_run_can_be_opened_permanently(site: LinkedHosts) -> None:
    """This run has no gate of its own. If there was none before, nothing is created."""
    assert Gate.left_behind("other", bpffs=site.bpffs) is None
    site.attach(site.gate.attach_tunnel, "cable")
    site.gate.open_until(5, version=7)
    near, far = site.udp(site.near, NEAR[0]), site.udp(site.far, FAR[0])
    far.sendto(b"gated", near.getsockname())
    old = Gate.left_behind("vpn", bpffs=site.bpffs)
    assert old is not None and (old.deadline_ns, old.version) == (5, 7)
    old.open_until(FOR_GOOD)
    far.sendto(b"open", near.getsockname())
    assert near.recv(100) == b"open"


# --- what is gated ---------------------------------------------------------------------------------------------------


def plain(sender: socket.socket) -> bytes:
    return b"gated"


def with_options(sender: socket.socket) -> bytes:
    if sender.family == socket.AF_INET:
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, b"\x01" * 8)
    return b"gated"


def in_fragments(sender: socket.socket) -> bytes:
    return b"gated" * 1000


@pytest.mark.parametrize("host", [0, 1], ids=["ipv4", "ipv6"])
@pytest.mark.parametrize("shape", [plain, with_options, in_fragments])
def test_only_the_given_udp_port_is_gated(
    site: LinkedHosts, shape: Callable[[socket.socket], bytes], host: int
) -> None:
    """This holds in both directions, for packets with IPv4 options and for fragmented packets.

    Packets for the other port have later fragments that start with the gated port's number.
    """
    free = struct.pack("!H", PORT) * 1000
    gated, other = site.udp(site.near, NEAR[host], PORT), site.udp(site.near, NEAR[host], OTHER_PORT)
    far = site.udp(site.far, FAR[host], PORT)  # The same port at the remote end is irrelevant.
    site.attach(site.gate.attach_port, "cable", PORT)

    far.sendto(shape(far), gated.getsockname())
    far.sendto(free, other.getsockname())
    assert other.recv(len(free)) == free
    assert is_empty(gated)
    gated.sendto(shape(gated), far.getsockname())
    other.sendto(free, far.getsockname())
    assert far.recv(len(free)) == free

    site.gate.open_until(now() + MINUTE_NS)
    far.sendto(shape(far), gated.getsockname())
    assert gated.recv(100).startswith(b"gated")
    gated.sendto(shape(gated), far.getsockname())
    assert far.recv(100).startswith(b"gated")


@pytest.mark.parametrize("host", [0, 1], ids=["ipv4", "ipv6"])
def test_only_the_given_tcp_port_is_gated(site: LinkedHosts, host: int) -> None:
    """A UDP gate does not affect the TCP port with the same number."""
    site.attach(site.gate.attach_port, "cable", PORT, "tcp")
    site.attach(site.gate.attach_port, "cable", OTHER_PORT, "udp")
    listeners = [
        site.socket(site.near, family(NEAR[host]), socket.SOCK_STREAM, bind=(NEAR[host], port))
        for port in (PORT, OTHER_PORT)
    ]
    for listener in listeners:
        listener.listen()
        caller = site.socket(site.far, listener.family, socket.SOCK_STREAM)
        caller.setblocking(False)
        assert caller.connect_ex(listener.getsockname())  # The connect is in progress.
    gated, other = listeners
    other.accept()[0].close()
    assert is_empty(gated)
    site.gate.open_until(now() + MINUTE_NS)
    site.socket(site.far, gated.family, socket.SOCK_STREAM).connect(gated.getsockname())


def test_nothing_leaves_through_a_gated_tunnel(site: LinkedHosts) -> None:
    """Otherwise traffic from inside hosts would still reach the clients through this gateway."""
    site.attach(site.gate.attach_tunnel, "cable")
    near, far = site.udp(site.near, NEAR[0]), site.udp(site.far, FAR[0])
    near.sendto(b"gated", far.getsockname())
    site.gate.open_until(now() + MINUTE_NS)
    near.sendto(b"open", far.getsockname())
    assert far.recv(100) == b"open"


def test_a_device_without_link_headers_can_be_gated(site: LinkedHosts) -> None:
    """On a tun device, a packet starts with its IP header."""
    if not os.path.exists("/dev/net/tun"):
        pytest.skip("no /dev/net/tun")
    with site.near.inside(lambda: open("/dev/net/tun", "r+b", buffering=0)) as tun:
        ioctl(tun, 0x400454CA, struct.pack("16sH22x", b"tun", 0x1001))  # TUNSETIFF
        site.near.run("ip", "-batch", "-", text="link set tun up\naddr add 10.1.0.1/24 dev tun\n")
        gated, other = (site.udp(site.near, "10.1.0.1", port) for port in (PORT, OTHER_PORT))
        site.attach(site.gate.attach_port, "tun", PORT)

        def send(port: int) -> None:
            addresses = ip_address("10.1.0.2").packed + ip_address("10.1.0.1").packed
            head = struct.pack("!BBHHHBBH", 0x45, 0, 28, 0, 0, 64, socket.IPPROTO_UDP, 0) + addresses
            total = sum(struct.unpack("!10H", head))
            checksum = ~((total & 0xFFFF) + (total >> 16)) & 0xFFFF
            tun.write(head[:10] + struct.pack("!H", checksum) + head[12:] + struct.pack("!HHHH", 9, port, 8, 0))

        send(PORT)
        send(OTHER_PORT)
        assert other.recv(100) == b""
        assert is_empty(gated)
        site.gate.open_until(now() + MINUTE_NS)
        send(PORT)
        assert gated.recv(100) == b""


def test_a_closed_gate_claims_no_client_address(site: LinkedHosts) -> None:
    """The kernel answers ARP and NDP for the clients, and for other addresses outside the range."""
    clients = ["10.0.0.130", "10.0.0.131", "fd00::8:1", "fd00::8:2"]
    others = ["10.0.0.70", "10.0.0.71", "fd00::7:1", "fd00::7:2"]
    settings = ["ipv4/ip_forward=1", "ipv4/conf/cable/proxy_arp=1", "ipv4/neigh/cable/proxy_delay=0"]
    settings += ["ipv6/conf/all/forwarding=1", "ipv6/conf/cable/proxy_ndp=1", "ipv6/neigh/cable/proxy_delay=0"]
    site.near.run("sh", "-c", "; ".join("echo {1} > /proc/sys/net/{0}".format(*s.split("=")) for s in settings))
    lines = ["route add 10.0.0.64/26 dev lo", "route add 10.0.0.128/25 dev lo"]
    lines += [f"neigh add proxy {host} dev cable" for host in clients + others if ":" in host]
    site.near.run("ip", "-batch", "-", text="\n".join(lines))
    site.attach(site.gate.attach_addresses, "cable", "10.0.0.128/25")
    site.attach(site.gate.attach_addresses, "cable", "fd00::8:0/112")
    sniffer = site.socket(site.far, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3), bind=("cable", 3))

    def claimed(*hosts: str) -> list[str]:
        """Make the far host resolve all addresses. Return those whose MAC address it learns, up to the last one."""
        for host in hosts:
            site.udp(site.far, FAR[":" in host]).sendto(b"", (host, 9))
        found: list[str] = []
        while hosts[-1] not in found:
            frame = sniffer.recv(2000)
            if frame[12:14] == b"\x08\x06" and frame[21] == 2:
                found.append(str(ip_address(frame[28:32])))
            elif frame[12:14] == b"\x86\xdd" and frame[20] == 58 and frame[54] == 136:
                found.append(str(ip_address(frame[62:78])))
        return found

    for i in (0, 2):
        site.gate.shut()
        assert claimed(clients[i], others[i]) == [others[i]]
        site.gate.open_until(now() + MINUTE_NS)
        assert clients[i + 1] in claimed(others[i + 1], clients[i + 1])


# --- devices that come and go ----------------------------------------------------------------------------------------


def test_a_recreated_device_is_noticed(site: LinkedHosts) -> None:
    """It passes everything until the caller reattaches the gate."""

    def is_attached() -> bool:
        return site.near.inside(site.gate.is_attached)

    assert not is_attached()
    site.attach(site.gate.attach_tunnel, "cable")
    assert is_attached()
    site.connect()
    assert not is_attached()
    site.attach(Gate.open("other", bpffs=site.bpffs).attach_port, "cable", PORT)
    assert not is_attached()
    near, far = site.udp(site.near, NEAR[0]), site.udp(site.far, FAR[0])
    far.sendto(b"slips through", near.getsockname())
    assert near.recv(100) == b"slips through"

    site.attach(site.gate.attach_tunnel, "cable")
    assert is_attached()
    far.sendto(b"gated", near.getsockname())
    site.gate.open_until(now() + MINUTE_NS)
    far.sendto(b"open", near.getsockname())
    assert near.recv(100) == b"open"

    site.near.run("ip", "link", "del", "cable")
    assert not is_attached()


# --- refusals --------------------------------------------------------------------------------------------------------


def refusal(*wrapper: str, bpffs: str = "/mnt") -> str:
    """Open a gate in another process, and return the error."""
    program = f"""
from raftstore.gate import Gate, GateError
try:
    Gate.open("vpn", bpffs={bpffs!r})
except GateError as problem:
    print(problem)
"""
    command = [*wrapper, sys.executable, "-c", program]
    done = subprocess.run(command, env=python_environment(), capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


@pytest.mark.parametrize("direction", ["ingress", "egress"])
def test_the_loss_of_one_filter_is_noticed(site: LinkedHosts, direction: str) -> None:
    """Another program may clear the filters of one direction."""
    site.attach(site.gate.attach_tunnel, "cable")
    site.near.run("tc", "filter", "del", "dev", "cable", direction)
    assert not site.near.inside(site.gate.is_attached)


def test_two_processes_cannot_use_one_gate(site: LinkedHosts) -> None:
    """Two clusters on one machine can have nodes with the same name. Each would keep the gate open for the other."""
    for _ in range(2):  # The process that uses the gate may open it again.
        Gate.open("vpn", bpffs=site.bpffs)
    assert "another process is using the gate" in refusal(bpffs=site.bpffs)


def test_the_gate_of_a_previous_node_is_noticed(site: LinkedHosts) -> None:
    """The node was renamed. Its old gate would keep dropping everything, for no visible reason."""
    site.attach(Gate.open("old", bpffs=site.bpffs, watch=True).attach_tunnel, "cable")
    with pytest.raises(GateError, match=r"the gate of old, .* run `tc qdisc del dev cable clsact`"):
        site.attach(site.gate.attach_tunnel, "cable")
    site.near.run("tc", "qdisc", "del", "dev", "cable", "clsact")
    if pinned_links(site.bpffs):  # The kernel has tcx.
        with pytest.raises(GateError, match=r"the gate of old, .* and `rm -f .*/raftstore-old-_\*`"):
            site.attach(site.gate.attach_tunnel, "cable")
        site.near.run("sh", "-c", "rm -f /sys/fs/bpf/raftstore-old-_*")
    site.attach(site.gate.attach_tunnel, "cable")
    site.attach(site.gate.attach_tunnel, "cable")  # Its own gate is not a conflict.


def test_a_device_with_traffic_shaping_is_named(site: LinkedHosts) -> None:
    """The kernel reports only that the names of two queues must match."""
    site.near.run("tc", "qdisc", "add", "dev", "cable", "ingress")
    with pytest.raises(GateError, match="cable needs a qdisc `clsact`, which conflicts with its `ingress` qdisc"):
        site.attach(site.gate.attach_tunnel, "cable")


def test_a_forked_child_does_not_keep_the_gate(site: LinkedHosts) -> None:
    """A worker may outlive its gateway. The next process must still get the gate."""
    program = f"""
import os
from raftstore.gate import Gate
Gate.open("vpn", bpffs={site.bpffs!r})
if os.fork() == 0:
    os.read(0, 1)
"""
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, env=python_environment(), stdin=subprocess.PIPE) as parent:
        assert parent.wait() == 0
        assert refusal(bpffs=site.bpffs) == ""


def test_a_process_with_another_clock_is_refused(site: LinkedHosts) -> None:
    """In a time namespace, a deadline would be off by the namespace's offset."""
    message = refusal("unshare", "--time", "--boottime", "1000", "--fork", bpffs=site.bpffs)
    assert "this process's clock differs from the kernel's" in message


def test_a_process_that_may_not_use_bpf_is_refused(site: LinkedHosts) -> None:
    """Root in a user namespace is not root on the host."""
    script = 'mount -t bpf bpf /mnt && exec unshare --user --map-root-user "$@"'
    assert "this process is not allowed to use BPF" in refusal("unshare", "--mount", "sh", "-c", script, "sh")


def test_what_is_missing_is_named(site: LinkedHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(GateError, match=f"run `mount -t bpf bpf {tmp_path}`"):
        Gate.open("vpn", bpffs=str(tmp_path))
    with pytest.raises(GateError, match="there is no network device wg0"):
        site.attach(site.gate.attach_tunnel, "wg0")
    with pytest.raises(InvalidArgument, match="host bits"):
        site.gate.attach_addresses("cable", "10.0.0.129/25")
    with pytest.raises(InvalidArgument, match=r"contains 10\.0\.0\.1, which is an address of this machine"):
        site.attach(site.gate.attach_addresses, "cable", "10.0.0.0/24")
    monkeypatch.setattr("raftstore.gate.gate._LINK_HEADER_BYTES", {})  # simulates an unsupported device type
    site.attach(site.gate.attach_tunnel, "cable")
    with pytest.raises(GateError, match="cable has the link type 1"):
        site.attach(site.gate.attach_port, "cable", PORT)
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    with pytest.raises(CommandError, match="apt install iproute2"):
        site.attach(site.gate.attach_tunnel, "cable")
    monkeypatch.setattr(platform, "machine", lambda: "riscv64")
    with pytest.raises(GateError, match="this machine is riscv64"):
        Gate.open("vpn", bpffs=site.bpffs)
