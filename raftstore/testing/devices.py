"""The WireGuard devices of the demo, the laboratory and the tests.

They are the kernel's where it has WireGuard, so that a run says something about this kernel. Otherwise, and with
RAFTSTORE_WIREGUARD_GO=1, each one is a `wireguard-go`.
"""

from __future__ import annotations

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
    """Return whether `make_device` makes devices of the kernel."""
    return os.environ.get(FORCE_WIREGUARD_GO, "") in ("", "0") and _kernel_has_wireguard()


def implementation() -> str:
    """Return in words which kind of device `make_device` makes."""
    return "the kernel's WireGuard" if uses_kernel() else "wireguard-go"


@functools.cache
def _kernel_has_wireguard() -> bool:
    """Make a device in a network namespace that vanishes at once. That also loads the kernel's module."""
    try:
        run("ip", "link", "add", "probe", "type", "wireguard", within=["unshare", "--net"])
    except (CommandError, OSError):
        return False
    return True


def why_no_tunnel() -> str:
    """Return what this machine lacks for gateways, or an empty text. `Namespace` tells if rights are missing."""
    packages = {"wg": "wireguard-tools", "wireguard-go": "wireguard-go", "tc": "iproute2"}
    if uses_kernel():
        del packages["wireguard-go"]
    missing = [package for program, package in packages.items() if which(program) is None]
    if missing:
        return f"type `apt install {' '.join(missing)}` first"
    return "" if uses_kernel() or Path("/dev/net/tun").exists() else "there is no /dev/net/tun"


def make_device(host: Namespace, name: str = "wg0") -> WireguardDevice:
    """Make a device without a key or an address, which a gateway can adopt. It ends with its host."""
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
        """Be a stock client, which knows nothing of a cluster. Do what `wg-quick up` does with this configuration.

        `nodad` makes the IPv6 address usable at once. Without it, the kernel allows that only a moment later.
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
    """A device of the kernel's WireGuard. It has no process, so nothing can make it hang."""

    def __init__(self, host: Namespace, name: str) -> None:
        super().__init__(host, name)
        host.run("ip", "link", "add", name, "type", "wireguard")

    def remove(self) -> None:
        """Delete the device, unless it is gone already."""
        self.is_removed = True
        if self.host.is_running:
            run("ip", "link", "delete", self.name, within=self.host.enter, ignore=error_texts.NO_DEVICE)


class UserspaceDevice(WireguardDevice):
    """The device of a `wireguard-go`."""

    def __init__(self, host: Namespace, name: str) -> None:
        super().__init__(host, name)
        self.socket = f"/proc/{host.pid}/root/run/wireguard/{name}.sock"  # where it takes orders
        environment = {**os.environ, "WG_PROCESS_FOREGROUND": "1"}
        self.process = ChildProcess([*host.enter, "wireguard-go", name], env=environment)
        host.processes.append(self.process)
        wait_started(self.process, self._listens, f"wireguard-go {name} does not start")

    def _listens(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(self.socket) == 0

    def remove(self) -> None:
        """Kill the process, which takes its device along."""
        self.is_removed = True
        self.process.kill()
