"""Gateways with real OpenVPN servers and stock clients in network namespaces, configured as the manual prints it."""

import asyncio
import itertools
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.tunnel.waiting import until
from raftstore import Session
from raftstore.system.programs import run, which
from raftstore.testing.child import ChildProcess
from raftstore.testing.files import CONFIG_NAME, default_ids
from raftstore.testing.network import PEER_PORT, SIDES, GatewayNetwork, Namespace
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import wait_until
from tests.examples.openvpn_pki import VALID, day
from tests.support.ordinary_user import with_open_code

SCRIPTS = Path(__file__).parents[2] / "examples" / "openvpn"
GUIDE = Path(__file__).parents[2] / "docs/run/openvpn.md"
DETAILS = GUIDE.parents[1] / "reference/openvpn-details.md"
# Such a client has no second try, so it gets the usual timeouts in place of the manual's short ones.
ONCE = """
remap-usr1 SIGTERM
server-poll-timeout 120
hand-window 60
pull-filter ignore ping-restart
"""
# What differs from the manual's machine. The log's times are precise enough to compare gateways.
ON_THIS_MACHINE = """
setenv RAFTSTORE_CONFIG {directory}/cluster.conf
setenv OPENVPN_SOCKET {directory}/{node_id}.openvpn
tmp-dir {directory}/{node_id}.tmp
verb 3
machine-readable-output
"""


def printed(first_line: str) -> str:
    """Return the first configuration in the manual that begins with this line."""
    pages = GUIDE.read_text() + DETAILS.read_text()
    return re.findall(rf"```text\n({first_line}\n.*?)```", pages, re.DOTALL)[0]


def replaced(text: str, replacements: Mapping[str, object]) -> str:
    return re.sub("|".join(map(re.escape, replacements)), lambda found: str(replacements[found[0]]), text)


class Instance(NamedTuple):
    """One of the OpenVPN servers of a gateway."""

    device: str
    port: str
    address: str  # its own, inside the tunnel
    settings: str  # added to the manual's server


UDP = Instance("tun0", "1194/udp", "10.8.0.1", "")
TCP = Instance(
    "tun1", "443/tcp", "10.9.0.1", f"{printed('dev tun1')}server 10.9.0.0 255.255.255.0\nproto tcp4-server\nport 443"
)


async def is_served(device: Namespace, address: str = "10.8.0.1") -> bool:
    """Return whether a gateway answers at this address inside the tunnel."""
    ping = [*device.enter, "ping", "-c", "1", "-W", "1", address]
    done = await asyncio.to_thread(subprocess.run, ping, capture_output=True, check=False)
    return done.returncode == 0


class OpenVpnGateways(LocalProcesses):
    """Nodes with `--hook`, each beside these instances of OpenVPN on its own host. `more` is added to their files."""

    def __init__(self, *instances: Instance, size: int = 3, more: str = "", **settings: object) -> None:
        if missing := [name for name in ("openvpn", "openssl", "nc", "curl", "ping", "tc") if which(name) is None]:
            pytest.skip(f"{' and '.join(missing)} must be installed")
        if why := why_no_namespaces():
            pytest.skip(why)
        self.instances = instances
        self.gated: Sequence[Instance] | None = None  # those that the node's options name, by default all
        self._servers: dict[tuple[str, str], ChildProcess] = {}
        self.more = more
        self.scripts = SCRIPTS
        self.server = printed("dev tun0").replace("10.8.1.0", "10.8.0.0")  # One address reaches any gateway.
        self.net = GatewayNetwork(gateways=size)
        self.hosts = dict(zip(default_ids(size), self.net.gateways, strict=True))
        self._device_numbers = itertools.count(10)
        nodes = {name: {"peer": f"{SIDES['inner'][0]}.{n}:{PEER_PORT}"} for n, name in enumerate(self.hosts, 1)}
        super().__init__(nodes, **settings)
        self._keys = self.directory / "keys"
        self._keys.mkdir()
        self._issue("ca", "ca")
        self._sign("server", "server", "-addext", "keyUsage=digitalSignature", "-addext", "extendedKeyUsage=serverAuth")
        for node_id, host in self.hosts.items():
            host.set_sysctls({"ipv4/ip_forward": 1})
            (self.directory / f"{node_id}.tmp").mkdir()
            (self.directory / f"{node_id}.tmp").chmod(0o1777)

    def _issue(self, stem: str, name: str, *options: str) -> None:
        files = "-keyout", f"{self._keys}/{stem}.key", "-out", f"{self._keys}/{stem}.crt"
        subject = "/CN=" + name.replace("\\", "\\\\").replace("/", "\\/")
        run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-utf8", "-subj", subject, *files, *options)

    def _sign(self, stem: str, name: str, *options: str) -> None:
        self._issue(stem, name, "-CA", f"{self._keys}/ca.crt", "-CAkey", f"{self._keys}/ca.key", *options)

    def certify(self, name: str) -> Path:
        """Return the path of a client's certificate and key, without their suffixes."""
        stem = name.encode().hex()
        if not (self._keys / f"{stem}.crt").exists():
            self._sign(stem, name)
        return self._keys / stem

    def certificate(self, name: str) -> x509.Certificate:
        return x509.load_pem_x509_certificate(self.certify(name).with_suffix(".crt").read_bytes())

    def revocation_list(self, *names: str) -> str:
        """Return a list that revokes these clients."""
        certificates = map(self.certificate, names)
        revoked = [x509.RevokedCertificateBuilder(each.serial_number, day(-1)).build() for each in certificates]
        authority = x509.load_pem_x509_certificate((self._keys / "ca.crt").read_bytes())
        key: Any = load_pem_private_key((self._keys / "ca.key").read_bytes(), None)
        builder = x509.CertificateRevocationListBuilder(authority.subject, day(-1), day(VALID), [], revoked)
        return builder.sign(key, None).public_bytes(Encoding.PEM).decode()

    def start(self, *node_ids: str) -> None:  # type: ignore[override]
        for node_id in node_ids:
            for instance in self.instances:
                self.hosts[node_id].run("openvpn", "--mktun", "--dev", instance.device)
                self.start_server(node_id, instance)
            self.start_node(node_id)

    def start_node(self, node_id: str) -> None:
        command = [*self.hosts[node_id].enter, *self.program(), "run", "--node", node_id, *self.options(node_id)]
        command += ["--config", str(self.directory / CONFIG_NAME), "--hook", str(self.scripts / "hook")]
        gated = self.instances if self.gated is None else self.gated
        for instance in gated:
            command += ["--gate", instance.device, "--gate", f"outer:{instance.port}"]
        command += [] if gated else ["--no-gate"]
        self.start_process(node_id, command, {"OPENVPN_SOCKET": f"{self.directory}/{node_id}.openvpn"})

    def start_server(self, node_id: str, instance: Instance) -> None:
        places = {
            "/run/openvpn.sock": f"{self.directory}/{node_id}.openvpn",
            "/etc/raftstore/client-": f"{self.scripts}/client-",
            "/etc/raftstore": self.directory,
            "/etc/openvpn": self._keys,
            "/opt/raftstore/bin": Path(sys.executable).parent,
            "vpn-1": node_id,
        }
        more = f"{ON_THIS_MACHINE}{self.more}".format(node_id=node_id, directory=self.directory)
        settings = replaced(f"{self.server}{instance.settings}\n", places) + more
        log = self._start_openvpn(self.hosts[node_id], settings, *with_open_code())
        self._servers[node_id, instance.device] = self.hosts[node_id].processes[-1]
        wait_until(lambda: "Initialization Sequence Completed" in log.read_text())

    def openvpn(self, node_id: str, instance: Instance = UDP) -> ChildProcess:
        return self._servers[node_id, instance.device]

    def restart_server(self, node_id: str, instance: Instance) -> None:
        self._servers[node_id, instance.device].kill()
        self.start_server(node_id, instance)

    def start_client(
        self, device: Namespace, name: str = "alice", at: Sequence[int] = (), instance: Instance = UDP, more: str = ""
    ) -> Path:
        """Start the manual's client, and return its log. `at` are the gateways that it knows, by default all."""
        lines = [line for line in printed("client").splitlines(keepends=True) if not line.startswith("remote ")]
        for number in at or range(1, len(self.hosts) + 1):
            lines.append(f"remote {SIDES['outer'][0]}.{number} {instance.port.replace('/', ' ')}\n")
        settings = replaced("".join(lines), {"ca.crt": self._keys / "ca.crt", "alice": self.certify(name)})
        return self._start_openvpn(device, f"{settings}verb 3\n{more}")

    def _start_openvpn(self, host: Namespace, settings: str, *prefix: str) -> Path:
        path = self.directory / f"openvpn-{host.pid}-{len(host.processes)}"
        path.write_text(f"{settings}\n")
        log = path.with_suffix(".log")
        host.processes.append(ChildProcess([*host.enter, *prefix, str(which("openvpn")), str(path)], log=log))
        return log

    def server_log(self, node_id: str) -> str:
        """Return what the instances of a gateway have logged."""
        logs = sorted(self.directory.glob(f"openvpn-{self.hosts[node_id].pid}-*.log"))
        return "".join(log.read_text(errors="replace") for log in logs)

    async def freeze_between_calls(self, node_id: str) -> None:
        """Freeze a node while it runs no program. A hook that it had started would go on without it."""
        threads = Path(f"/proc/{self.processes[node_id].pid}/task")

        def has_stopped() -> bool:
            with suppress(FileNotFoundError, ProcessLookupError):  # A thread has just ended.
                return all("(stopped)" in status.read_text() for status in threads.glob("*/status"))
            return False

        def is_frozen_alone() -> bool:
            self.freeze(node_id)
            wait_until(has_stopped)
            if any(children.read_text() for children in threads.glob("*/children")):
                self.thaw(node_id)
                return False
            return True

        await until(is_frozen_alone, f"{node_id} runs no program")

    def new_device(self) -> Namespace:
        return self.net.add_host(outer=next(self._device_numbers))

    async def log_in(
        self, name: str = "alice", at: int = 1, instance: Instance = UDP, device: Namespace | None = None
    ) -> Namespace:
        """Return a device once that gateway serves it. Its client exits if it is sent away, so a test notices that."""
        device = device or self.new_device()
        self.start_client(device, name, [at], instance, ONCE)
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
            print(log.name, log.read_text(errors="replace"), sep="\n")  # Shown when a test fails.
        self.net.close()
        super().close()


class Unprivileged(OpenVpnGateways):
    """OpenVPN drops its privileges. Its scripts can reach the node, but no management socket."""

    def __init__(self, *instances: Instance, **settings: Any) -> None:
        super().__init__(*instances, worker_group="nogroup", **settings)
        accounts = {"user openvpn": "user nobody", "group openvpn": "group nogroup"}
        self.server += replaced(printed("user openvpn"), accounts)
        self.scripts = shutil.copytree(SCRIPTS, self.directory / "scripts")
        self.directory.chmod(0o755)


either_user = pytest.mark.parametrize("gateways", [OpenVpnGateways, Unprivileged], ids=["root", "unprivileged"])
