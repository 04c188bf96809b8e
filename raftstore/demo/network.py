"""Three WireGuard gateways on hosts of their own, in network namespaces of this machine.

    clients ---- outer ---- gateways ---- inner ---- inside host

Everything has IPv4 and IPv6 addresses. Only the inside host and the gateways are on the inner network. The tunnel
addresses of the clients are a free part of it.

Each host vanishes with the process that holds it, so none is ever left behind. To make hosts, a process must be root,
or root inside `unshare --user --map-root-user --net`.
"""

from __future__ import annotations

import ctypes
import os
import socket
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from raftstore.commands import CommandError, run, which
from raftstore.config import GATEWAY_LEASE_MS
from raftstore.local import ChildProcess, LocalProcesses, default_ids, kill_all
from raftstore.wireguard.clients import new_key

T = TypeVar("T")

READY_WAIT_S = 5.0
_CLONE_FS = 0x200
# Each host has gates of its own, and names of its own for the devices of `wireguard-go`. Not every root may mount that.
_MOUNTS = "mount -t bpf bpf /sys/fs/bpf; cd /run; mkdir -p wireguard; mount -t tmpfs tmpfs wireguard"

SIDES = {"outer": ("203.0.113", "fd01"), "inner": ("10.20.0", "fd02")}  # the networks, without the numbers of hosts
SHARED = ("203.0.113.100", "fd01::100")  # the addresses that clients call
PORT = 51820
CLIENTS = ("10.20.128.0/17", "fd02::8:0/112")
INSIDE = ("10.20.0.100", "fd02::100")
INNER_NETWORKS = ("10.20.0.0/16", "fd02::/64")
SERVER_KEY = new_key()  # the private key that all gateways share
PEER_PORT = 7000  # where the nodes listen for each other


def wait_started(process: ChildProcess, is_ready: Callable[[], bool], problem: str) -> None:
    """Return when the process is ready. If it ends before or takes too long, raise CommandError with this problem."""
    deadline = time.monotonic() + READY_WAIT_S
    while not is_ready():
        if not process.is_running or time.monotonic() > deadline:
            process.kill()
            raise CommandError(problem)
        time.sleep(0.002)


class Namespace(ChildProcess):
    """The process that holds a host, which has its own network."""

    def __init__(self) -> None:
        self.processes: list[ChildProcess] = []  # what ends together with the host
        super().__init__(["unshare", "--net", "--mount", "sh", "-c", f"{_MOUNTS}; exec sleep infinity"])
        name = Path(f"/proc/{self.pid}/comm")
        problem = "no network namespace can be made (`unshare --net` fails); run this as root"
        wait_started(self, lambda: name.read_text() == "sleep\n", problem)
        # What to put before a command, so that it runs on this host. `nsenter` replaces itself by the command.
        self.enter = ["nsenter", "--target", str(self.pid), "--net", "--mount", "--"]

    def run(self, *command: str, text: str = "") -> None:
        """Run a command on this host. Raises CommandError with its output if it fails."""
        run(*command, text=text, within=self.enter)

    def inside(self, function: Callable[[], T]) -> T:
        """Call a function on this host. A socket that it makes there can be used in any thread."""

        def work() -> T:
            kernel = ctypes.CDLL(None, use_errno=True)
            kernel.unshare(_CLONE_FS)  # Otherwise the whole process would have to go to the files of this host.
            for kind in ("mnt", "net"):
                with open(f"/proc/{self.pid}/ns/{kind}") as handle:
                    if kernel.setns(handle.fileno(), 0) != 0:
                        raise CommandError(f"setns: {os.strerror(ctypes.get_errno())}")
            return function()

        with ThreadPoolExecutor(1) as thread:  # so that the other threads stay where they are
            return thread.submit(work).result()

    def kill(self) -> None:
        """Remove the host."""
        kill_all(self.processes)
        super().kill()


def why_no_tunnel() -> str:
    """Return what this machine lacks for this network, or an empty text. `Namespace` tells if rights are missing."""
    packages = {"wg": "wireguard-tools", "wireguard-go": "wireguard-go", "tc": "iproute2"}
    missing = [package for program, package in packages.items() if which(program) is None]
    if missing:
        return f"type `apt install {' '.join(missing)}` first"
    return "" if Path("/dev/net/tun").exists() else "there is no /dev/net/tun"


class WireguardProcess(ChildProcess):
    """A `wireguard-go` with one device, which ends with its host."""

    def __init__(self, host: Namespace, device: str = "wg0") -> None:
        super().__init__([*host.enter, "wireguard-go", device], env={**os.environ, "WG_PROCESS_FOREGROUND": "1"})
        self.socket = f"/proc/{host.pid}/root/run/wireguard/{device}.sock"  # where it takes orders
        self._host = host
        host.processes.append(self)
        wait_started(self, self._listens, f"wireguard-go {device} does not start")

    def _listens(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(self.socket) == 0

    def connect(self, configuration: str) -> None:
        """Be a stock client, which knows nothing of a cluster. Do what `wg-quick up` does with this configuration.

        `nodad` makes the IPv6 address usable at once. Without it, the kernel allows that only a moment later.
        """
        lines = configuration.splitlines()
        values = dict(line.split(" = ") for line in lines if " = " in line)
        plain = "\n".join(line for line in lines if not line.startswith("Address"))
        self._host.run("wg", "setconf", "wg0", "/dev/stdin", text=plain)
        commands = [f"address add {a} dev wg0 {'nodad' if ':' in a else ''}" for a in values["Address"].split(", ")]
        commands.append("link set wg0 mtu 1420 up")
        commands += [f"route add {network} dev wg0" for network in values["AllowedIPs"].split(", ")]
        self._host.run("ip", "-batch", "-", text="\n".join(commands))


class Network:
    """The hosts. Their devices are called `outer` and `inner`, as in the picture."""

    def __init__(self, gateways: int = 2) -> None:
        self._hosts: list[Namespace] = []
        self.switch = self.add_host()
        bridges = "".join(f"link add {side} type bridge\nlink set {side} up\n" for side in SIDES)
        self.switch.run("ip", "-batch", "-", text=bridges)
        self.gateways = [self.add_host(outer=n, inner=n) for n in range(1, gateways + 1)]
        self.inside = self.add_host(inner=100)
        self.near = self.add_host(outer=201)

    def add_host(self, **numbers: int) -> Namespace:
        """Make a host. `numbers` says to which networks it belongs, and its number in each."""
        host = Namespace()
        self._hosts.append(host)
        host.run("ip", "link", "set", "lo", "up")
        for side, number in numbers.items():
            port, (ipv4, ipv6) = f"{side}-{number}", SIDES[side]  # a device in the switch, and the addresses
            cable = f"link add {port} type veth peer name {side} netns {host.pid}\nlink set {port} master {side} up"
            self.switch.run("ip", "-batch", "-", text=cable)
            lines = [f"link set {side} up", f"address add {ipv4}.{number}/16 dev {side}"]
            lines.append(f"address add {ipv6}::{number}/64 dev {side} nodad")
            host.run("ip", "-batch", "-", text="\n".join(lines))
        return host

    def close(self) -> None:
        """Remove all hosts, and end every `wireguard-go` on them."""
        for host in self._hosts:
            host.kill()


class Site(LocalProcesses):
    """The gateways in their network. `timing` has keys of the table [timing] in cluster.conf."""

    def __init__(self, timing: Mapping[str, int] | None = None) -> None:
        self.net = Network(gateways=3)
        self.hosts = dict(zip(default_ids(3), self.net.gateways, strict=True))
        self.tunnels = {node_id: WireguardProcess(host) for node_id, host in self.hosts.items()}
        nodes = {node_id: {"peer": f"10.20.0.{n}:{PEER_PORT}"} for n, node_id in enumerate(self.hosts, 1)}
        wireguard = {"address": SHARED[0], "port": PORT, "outer": "outer", "inner": "inner"}
        wireguard |= {"clients": CLIENTS, "networks": INNER_NETWORKS}
        timing = {"lease_ttl_ms": GATEWAY_LEASE_MS, **(timing or {})}
        super().__init__(nodes, takeover="auto", wireguard=wireguard, timing=timing)
        (self.directory / "server.key").write_text(SERVER_KEY)

    def enter(self, node_id: str) -> list[str]:
        """Let each node run on its own host."""
        return self.hosts[node_id].enter

    def close(self) -> None:
        """Kill everything, and remove all files."""
        super().close()
        self.net.close()
