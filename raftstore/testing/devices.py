"""WireGuard devices for the demo, the lab and the tests.

They are kernel devices if the kernel has WireGuard, so that a run exercises this kernel. Otherwise, or with
RAFTSTORE_WIREGUARD_GO=1, each is a `wireguard-go` process.
"""

import functools
import os
import socket
from abc import ABC, abstractmethod
from pathlib import Path

from raftstore.system import error_texts
from raftstore.system.programs import CommandError, run, which
from raftstore.testing.child import ChildProcess
from raftstore.testing.namespace import Namespace, wait_started

FORCE_WIREGUARD_GO = "RAFTSTORE_WIREGUARD_GO"  # the name of the environment variable


def uses_kernel() -> bool:
    """Return whether `make_device` creates kernel devices."""
    return os.environ.get(FORCE_WIREGUARD_GO, "") in ("", "0") and _kernel_has_wireguard()


def implementation() -> str:
    """Describe which kind of device `make_device` creates."""
    return "the kernel's WireGuard" if uses_kernel() else "wireguard-go"


@functools.cache
def _kernel_has_wireguard() -> bool:
    """Try to create a device in a throwaway network namespace. This also loads the kernel module."""
    try:
        run("ip", "link", "add", "probe", "type", "wireguard", within=["unshare", "--net"])
    except CommandError, OSError:
        return False
    return True


def why_no_tunnel() -> str:
    """Return what this machine lacks for gateways, or an empty string. `Namespace` reports missing privileges."""
    packages = {"wg": "wireguard-tools", "wireguard-go": "wireguard-go", "tc": "iproute2"}
    if uses_kernel():
        del packages["wireguard-go"]
    missing = [package for program, package in packages.items() if which(program) is None]
    if missing:
        return f"run `apt install {' '.join(missing)}` first"
    return "" if uses_kernel() or Path("/dev/net/tun").exists() else "there is no /dev/net/tun"


def make_device(host: Namespace, name: str = "wg0") -> WireguardDevice:
    """Create a device with no key or address, for a gateway to adopt. It is removed along with its host."""
    return KernelDevice(host, name) if uses_kernel() else UserspaceDevice(host, name)


class WireguardDevice(ABC):
    """A device of either kind."""

    def __init__(self, host: Namespace, name: str) -> None:
        self.host = host
        self.name = name
        self.is_removed = False

    @abstractmethod
    def remove(self) -> None:
        """Remove the device with all its peers. No packet passes afterwards."""

    def connect(self, configuration: str) -> None:
        """Act as a stock client that is unaware of the cluster, as `wg-quick up` would with this configuration.

        `nodad` makes the IPv6 address usable immediately, rather than after duplicate address detection.
        """
        lines = configuration.splitlines()
        values = dict(line.split(" = ") for line in lines if " = " in line)
        plain = "\n".join(line for line in lines if not line.startswith(("Address", "MTU")))
        self.host.run("wg", "setconf", self.name, "/dev/stdin", text=plain)
        addresses = values["Address"].split(", ")
        commands = [f"address add {a} dev {self.name} {'nodad' if ':' in a else ''}" for a in addresses]
        commands.append(f"link set {self.name} mtu {values.get('MTU', 1420)} up")
        commands += [f"route add {network} dev {self.name}" for network in values["AllowedIPs"].split(", ")]
        self.host.run("ip", "-batch", "-", text="\n".join(commands))


class KernelDevice(WireguardDevice):
    """A kernel WireGuard device. It has no process, so nothing can make it hang."""

    def __init__(self, host: Namespace, name: str) -> None:
        super().__init__(host, name)
        host.run("ip", "link", "add", name, "type", "wireguard")

    def remove(self) -> None:
        """Delete the device, unless it is already gone."""
        self.is_removed = True
        if self.host.is_running:
            run("ip", "link", "delete", self.name, within=self.host.enter, ignore=error_texts.NO_DEVICE)


class UserspaceDevice(WireguardDevice):
    """A device backed by a `wireguard-go` process."""

    def __init__(self, host: Namespace, name: str) -> None:
        super().__init__(host, name)
        self.socket = f"/proc/{host.pid}/root/run/wireguard/{name}.sock"  # its control socket
        environment = {**os.environ, "WG_PROCESS_FOREGROUND": "1"}
        self.process = ChildProcess([*host.enter, "wireguard-go", name], env=environment)
        host.processes.append(self.process)
        wait_started(self.process, self._listens, f"wireguard-go {name} did not start")

    def _listens(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(self.socket) == 0

    def remove(self) -> None:
        """Kill the process, which also removes its device."""
        self.is_removed = True
        self.process.kill()
