"""Machines in the guest. Each is a container with its own systemd, files, network devices and BPF file system.

They share the guest's kernel, and with it the clock. So an emulated CPU slows all of them down alike.
"""

import os
import signal
import subprocess
from pathlib import Path

import guest

CONTAINER = Path(__file__).with_name("container")

# All that a gateway may change in its kernel, and `install` in systemd.
KERNEL_AND_SYSTEMD = r"""
    ip -oneline link; ip -oneline address; ip maddress; ip neighbour show proxy
    for version in -4 -6; do ip $version route show table all; ip $version rule; done
    tc qdisc
    for device in eth0 eth1; do tc filter show dev $device ingress; tc filter show dev $device egress; done
    grep --recursive --no-messages '' /proc/sys/net/ipv[46]/conf /proc/sys/net/ipv[46]/neigh || true
    find /sys/fs/bpf /etc/systemd /run/systemd/system | sort
    systemctl list-units --all --no-legend 'raftstore*' | cat
    systemctl list-unit-files --no-legend 'raftstore*' | cat
"""


def make_network():
    """Make the switches `outer` and `inner`, with the client and the inside host."""
    guest.run("ip netns add client; ip netns add inside")
    guest.plug_in("to-client", "to-inside")
    for switch, port in (("outer", "to-client"), ("inner", "to-inside")):
        guest.run(f"ip link add {switch} up type bridge mcast_snooping 0; ip link set {port} master {switch}")


class Machine:
    """The machine of the node vpn-NUMBER. Its eth0 leads to the switch `outer`, and its eth1 to `inner`."""

    def __init__(self, number):
        self.node = f"vpn-{number}"
        self.address = f"10.0.0.{number}"
        self.unit = f"raftstore@{self.node}"
        self._number = number
        self._name = f"gw{number}"
        self._container = None
        self._first_process = None
        self._enter = None

    @property
    def is_on(self):
        return self._container is not None

    def power_on(self):
        """Boot with a network stack that has nothing but the machine's own addresses."""
        name, number = self._name, self._number
        guest.run(f"""
            ip netns add {name}
            ip netns exec {name} sh -c 'echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad'
            ip link add {name}-outer up master outer type veth peer name eth0 netns {name}
            ip link add {name}-inner up master inner type veth peer name eth1 netns {name}
            ip -n {name} link set eth0 address 02:00:00:00:00:0{number} up
            ip -n {name} link set eth1 address 02:00:00:00:01:0{number} up
            ip -n {name} address add 198.51.100.{number}/24 dev eth0
            ip -n {name} address add {self.address}/24 dev eth1
            ip -n {name} address add fd00::{number}/64 dev eth1
            ip -n {name} route add default via 198.51.100.254
        """)
        namespaces = ["--mount", "--uts", "--ipc", "--pid"]
        boot = ["nsenter", f"--net=/run/netns/{name}", "unshare", *namespaces, "--kill-child", CONTAINER, name]
        self._container = subprocess.Popen(boot, stdin=subprocess.DEVNULL)
        children = Path(f"/proc/{self._container.pid}/task/{self._container.pid}/children")
        guest.until(children.read_text, f"{name} has a first process")
        self._first_process = pid = int(children.read_text())
        self._enter = ["nsenter", f"--target={pid}", "--net", "--cgroup", *namespaces]
        guest.until(lambda: Path(f"/proc/{pid}/comm").read_text() == "systemd\n", f"{name} starts systemd")
        guest.until(lambda: self.succeeds("systemctl is-active basic.target"), f"{name} boots")

    def power_off(self):
        """Pull the cables first, so that the kernel cannot tell anybody that the processes have ended."""
        self.keep_journal()
        guest.run(f"ip link delete {self._name}-outer; ip link delete {self._name}-inner")
        os.kill(self._first_process, signal.SIGKILL)
        self._container.wait()
        self._container = None
        guest.run(f"ip netns delete {self._name}")

    def run(self, command, given=b""):
        return guest.run(command, self._enter, given)

    def succeeds(self, command):
        return guest.succeeds(command, self._enter)

    def of_unit(self, name):
        """Return a property of the node's unit."""
        return self.run(f"systemctl show --value --property {name} {self.unit}")

    def wait_ready(self):
        guest.until(lambda: self.of_unit("ActiveState") == "active", f"{self.unit} is active")

    def has_client(self):
        return self.is_on and self.succeeds("wg show wg0 peers | grep .")

    def kernel_and_systemd(self):
        return self.run(KERNEL_AND_SYSTEMD).splitlines()

    def keep_journal(self):
        (guest.OUT / f"{self._name}.journal.txt").write_text(self.run("journalctl --output short-monotonic"))
