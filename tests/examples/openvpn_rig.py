"""Gateways with real OpenVPN servers and the shipped scripts, and stock clients, in network namespaces."""

from __future__ import annotations

import asyncio
import itertools
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.tunnel.waiting import until
from raftstore import Session
from raftstore.system.programs import run, which
from raftstore.testing.child import ChildProcess
from raftstore.testing.files import CONFIG_NAME, default_ids
from raftstore.testing.network import PEER_PORT, SIDES, GatewayNetwork, Namespace
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import wait_until
from tests.support.ordinary_user import with_open_code

SCRIPTS = Path(__file__).parents[2] / "examples" / "openvpn"
GUIDE = Path(__file__).parents[2] / "docs/run/hook.md"
SERVER = """
persist-tun
keepalive 1 3
script-security 2
management {directory}/{node_id}.openvpn{suffix} unix
{restriction}
client-connect {scripts}/client-connect
client-disconnect {scripts}/client-disconnect
setenv RAFTSTORE_NODE {node_id}
setenv RAFTSTORE_CONFIG {directory}/cluster.conf
setenv OPENVPN_SOCKET {directory}/{node_id}.openvpn
setenv PATH {programs}:/usr/bin:/bin
topology subnet
dh none
"""
CLIENT = """
client
nobind
dev tun
auth-retry nointeract
connect-retry 1 1
server-poll-timeout 2
"""
# Such a client has no second try, so it gets the usual timeouts in place of the short ones above.
ONCE = """
remap-usr1 SIGTERM
server-poll-timeout 120
pull-filter ignore ping-restart
"""


class Instance(NamedTuple):
    """One of the OpenVPN servers of a gateway."""

    device: str
    port: str
    suffix: str  # of its management socket
    address: str  # its own, inside the tunnel
    settings: str


UDP = Instance("tun0", "1194/udp", "", "10.8.0.1", "server 10.8.0.0 255.255.255.0")
TCP = Instance("tun1", "443/tcp", ".tcp", "10.9.0.1", "server 10.9.0.0 255.255.255.0\nproto tcp4-server\nport 443")


async def is_served(device: Namespace, address: str = "10.8.0.1") -> bool:
    """Return whether a gateway answers at this address inside the tunnel."""
    ping = [*device.enter, "ping", "-c", "1", "-W", "1", address]
    done = await asyncio.to_thread(subprocess.run, ping, capture_output=True, check=False)
    return done.returncode == 0


class OpenVpnGateways(LocalProcesses):
    """Nodes with `--hook`, each beside these instances of OpenVPN on its own host. `more` is added to their files."""

    def __init__(self, *instances: Instance, size: int = 3, more: str = "", **settings: object) -> None:
        if missing := [name for name in ("openvpn", "openssl", "nc", "ping", "tc") if which(name) is None]:
            pytest.skip(f"{' and '.join(missing)} must be installed")
        if why := why_no_namespaces():
            pytest.skip(why)
        self.instances = instances
        self.more = more
        self.scripts = SCRIPTS
        self.net = GatewayNetwork(gateways=size)
        self.hosts = dict(zip(default_ids(size), self.net.gateways, strict=True))
        self._device_numbers = itertools.count(10)
        nodes = {name: {"peer": f"{SIDES['inner'][0]}.{n}:{PEER_PORT}"} for n, name in enumerate(self.hosts, 1)}
        super().__init__(nodes, **settings)
        for name in ("server", "alice"):
            self._issue(name, name)

    def _issue(self, stem: str, name: str, *options: str) -> None:
        files = "-keyout", f"{self.directory}/{stem}.key", "-out", f"{self.directory}/{stem}.crt"
        subject = "/CN=" + name.replace("\\", "\\\\")
        run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-utf8", "-subj", subject, *files, *options)

    def start(self, *node_ids: str) -> None:  # type: ignore[override]
        for node_id in node_ids:
            host = self.hosts[node_id]
            command = [*host.enter, *self.program(), "run", "--node", node_id, *self.options(node_id)]
            command += ["--config", str(self.directory / CONFIG_NAME), "--hook", str(self.scripts / "hook")]
            for instance in self.instances:
                host.run("openvpn", "--mktun", "--dev", instance.device)
                command += ["--gate", instance.device, "--gate", f"outer:{instance.port}"]
                self.start_server(node_id, instance)
            self.start_process(node_id, command, {"OPENVPN_SOCKET": f"{self.directory}/{node_id}.openvpn"})

    def start_server(self, node_id: str, instance: Instance) -> None:
        settings = f"{SERVER}dev {instance.device}\n{instance.settings}\n{self.more}".format(
            node_id=node_id,
            suffix=instance.suffix,
            restriction="\n".join(re.findall(r"^management-client-.*", GUIDE.read_text(), re.MULTILINE)),
            directory=self.directory,
            scripts=self.scripts,
            programs=Path(sys.executable).parent,
        )
        self.openvpn(self.hosts[node_id], "server", "alice", settings)

    def openvpn(self, host: Namespace, name: str, trusts: str, settings: str) -> None:
        """Start an OpenVPN on this host, and return once it is running."""
        path, files = self.directory / f"openvpn-{host.pid}-{len(host.processes)}", f"{self.directory}/{name}"
        path.write_text(f"{settings}\ncert {files}.crt\nkey {files}.key\nca {self.directory}/{trusts}.crt\n")
        log = path.with_suffix(".log")
        command = [*host.enter, *with_open_code(), str(which("openvpn")), str(path)]
        host.processes.append(ChildProcess(command, log=log))
        wait_until(lambda: "link remote" in log.read_text())

    def new_device(self) -> Namespace:
        return self.net.add_host(outer=next(self._device_numbers))

    async def log_in(
        self, name: str = "alice", at: int = 1, instance: Instance = UDP, device: Namespace | None = None
    ) -> Namespace:
        """Return a device once that gateway serves it. Its client exits if it is sent away, so a test notices that."""
        device = device or self.new_device()
        stem = name if name == "alice" else name.encode().hex()
        if not (self.directory / f"{stem}.crt").exists():  # The servers trust alice's certificate, so it signs others.
            self._issue(stem, name, "-CA", f"{self.directory}/alice.crt", "-CAkey", f"{self.directory}/alice.key")
        remote = f"remote {SIDES['outer'][0]}.{at} {instance.port.replace('/', ' ')}"
        goodbye = "explicit-exit-notify 1" if instance is UDP else ""
        self.openvpn(device, stem, "server", f"{CLIENT}{ONCE}{remote}\n{goodbye}")
        await until(lambda: is_served(device, instance.address), f"vpn-{at} serves {name}")
        return device

    async def wait_detached(self, name: str = "alice") -> str | None:
        """Wait until the session has no binding, and return the reason."""

        async def detached() -> Session | None:
            session = await self.clients["vpn-1"].get(name)
            return None if session.binding else session

        return (await until(detached, f"{name} is detached")).reason

    async def show_status(self) -> subprocess.CompletedProcess[str]:
        command = [*self.hosts["vpn-1"].enter, *self.program(), "status", "--config", self.directory / CONFIG_NAME]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)

    def close(self) -> None:
        for log in sorted(self.directory.glob("*.log")):
            print(log.name, log.read_text(), sep="\n")  # Shown when a test fails.
        self.net.close()
        super().close()
