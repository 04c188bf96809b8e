"""One real OpenVPN server with its hook, and without a node."""

import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces
from raftstore.system.programs import which
from raftstore.testing.child import ChildProcess
from raftstore.testing.namespace import Namespace
from raftstore.testing.waiting import PATIENCE_S, wait_until
from tests.examples.openvpn_pki import EXPIRED, VALID, Identity, issue
from tests.examples.openvpn_rig import SCRIPTS

ROOT = issue("root CA")
RETIRED = issue("retired CA", days=EXPIRED)
KEY = issue("server").key
SERVER = issue("server", ROOT, VALID, KEY)
FRESH = ROOT.revocation_list()
ALICE = issue("alice", ROOT)

FILES = "ca ca.crt\ncert server.crt\nkey server.key\n"
LISTED = f"{FILES}crl-verify crl.pem\n"
# Like the node under its systemd unit, such a hook may not look at the directory of OpenVPN's process.
AS_IN_THE_UNIT = ("setpriv", "--bounding-set=-all,+net_admin,+net_raw,+net_bind_service")


def inline(**blocks: str) -> str:
    return "".join(f"<{name}>\n{text}</{name}>\n".replace("crl_", "crl-") for name, text in blocks.items())


TRUST = inline(ca=ROOT.pem + RETIRED.pem)


class Gateway:
    """One OpenVPN server, its hook and a client, in a network namespace."""

    def __init__(self, directory: Path, host: Namespace) -> None:
        self.directory = directory
        self.host = host
        self.environment = {"PATH": f"{directory}/bin:{os.environ['PATH']}", "OPENVPN_SOCKET": f"{directory}/socket"}
        self.replace_program("timeout", 'shift; exec "$@"')  # No result may depend on the speed of this machine.
        self.write({"ca.crt": ROOT.pem, "server.crt": SERVER.pem, "server.key": SERVER.key_pem, "crl.pem": FRESH})

    def write(self, files: dict[str, str | bytes]) -> None:
        for name, content in files.items():
            (self.directory / name).parent.mkdir(exist_ok=True)
            (self.directory / name).write_bytes(content.encode() if isinstance(content, str) else content)

    def replace_program(self, name: str, script: str) -> None:
        self.write({f"bin/{name}": f"#!/bin/sh\n{script}\n"})
        (self.directory / "bin" / name).chmod(0o755)

    def keep_time_limits(self) -> None:
        (self.directory / "bin/timeout").unlink()

    def start(self, lines: str = LISTED, arguments: str = "--config HERE/server.conf", cwd: str | None = None) -> None:
        common = f"dev tun\nserver 10.8.0.0 255.255.255.0\ndh none\nmanagement {self.directory}/socket unix\n"
        self.write({"server.conf": (common + lines).replace("HERE", str(self.directory))})
        log = self._run("server", arguments.replace("HERE", str(self.directory)).split(), cwd)
        wait_until(lambda: "Sequence Completed" in log.read_text() or not self.host.processes[-1].is_running)
        assert self.host.processes[-1].is_running, log.read_text()

    def _run(self, name: str, arguments: list[str], cwd: str | None = None) -> Path:
        log = self.directory / f"{name}.log"
        command = [*self.host.enter, "env", "-C", cwd or str(self.directory), str(which("openvpn")), *arguments]
        self.host.processes.append(ChildProcess(command, log=log))
        return log

    def start_client(self, lines: str, password: str = "secret") -> Path:
        """Start a client with these further lines, and return its log. Alice's password is in the file `password`."""
        common = "client\ndev tun\nifconfig-noexec\nroute-nopull\nnobind\nremote 127.0.0.1\n"
        self.write({"client.conf": common + lines, "password": f"alice\n{password}\n"})
        return self._run(f"client-{len(self.host.processes)}", ["client.conf"])

    def refusal(self, client: Identity | None = ALICE, trust: str = TRUST, chain: str = "") -> str:
        """Return the line in which either side refuses this client's login, or nothing.

        Without a certificate it has a password. It also sends the authorities in `chain`.
        """
        proof = inline(cert=client.pem + chain, key=client.key_pem) if client else "auth-user-pass password\n"
        server_log = self.directory / "server.log"
        before = len(server_log.read_text())
        log = self.start_client(trust + proof)

        def last_line() -> str | None:
            lines = (log.read_text() + server_log.read_text()[before:]).splitlines()
            return next((line for line in lines if re.search("VERIFY (ERROR|CRL)|Sequence Completed", line)), None)

        line = wait_until(last_line)
        self.host.processes[-1].kill()
        return line if "VERIFY" in line else ""

    def admits(self, client: Identity | None = ALICE, trust: str = TRUST) -> bool:
        """Return whether this client can log in, or is refused because something has expired."""
        refusal = self.refusal(client, trust)
        assert not refusal or "has expired" in refusal
        return not refusal

    def instances(self, *prefix: str) -> list[str]:
        """Return the lines of the hook's `instances`."""
        command = [*self.host.enter, *prefix, SCRIPTS / "hook", "instances"]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=PATIENCE_S)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout.replace(f"{self.directory}/", "").splitlines()

    def run_check(self, *prefix: str) -> subprocess.CompletedProcess[str]:
        command = [*self.host.enter, *prefix, SCRIPTS / "hook", "check"]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=PATIENCE_S)

    def check(self, *prefix: str) -> str:
        """Return the reason why `check` fails, or nothing. In place of waiting, a rewrite has begun long ago."""
        self.write({"socket+unlisted": "0\n"})
        done = self.run_check(*prefix)
        assert (done.returncode, done.stderr) == (1 if done.stdout else 0, "")
        return done.stdout.replace(f"{self.directory}/", "")


@contextmanager
def lone_gateway() -> Iterator[Gateway]:
    if missing := [name for name in ("openvpn", "openssl", "nc") if which(name) is None]:
        pytest.skip(f"{' and '.join(missing)} must be installed")
    if why := why_no_namespaces():
        pytest.skip(why)
    with tempfile.TemporaryDirectory() as directory:  # `tmp_path` may be too long for a socket.
        host = Namespace()
        try:
            host.run("ip", "link", "set", "lo", "up")
            yield Gateway(Path(directory), host)
        finally:
            for process in host.processes:
                if process.is_running:
                    os.killpg(process.pid, signal.SIGKILL)  # The PAM plugin has a process that outlives OpenVPN.
            host.kill()
