"""The OpenVPN scripts in a directory, beside a fake `raftstore` and a fake `curl` that record their calls."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from raftstore import Binding, Session, SessionState
from raftstore.testing.waiting import PATIENCE_S

SCRIPTS = Path(__file__).parents[2] / "examples" / "openvpn"
CLIENT = {"common_name": "alice", "time_unix": "1700000000", "trusted_ip": "192.0.2.7", "trusted_port": "4000"}
CLIENT |= {"untrusted_ip": "192.0.2.7", "untrusted_port": "4000", "daemon_pid": "77", "RAFTSTORE_NODE": "vpn-1"}
BINDING = Binding("1700000000", "udp", "192.0.2.7:4000")
ATTACHED = {"session": Session("alice", SessionState.ATTACHED, "vpn-1", 1, 7, BINDING, 0, 0).as_dict()}
REFUSED = """echo '{"outcome":"unavailable","reason":"DRAINING"}'"""
UNREADABLE = "echo 'raftstore: vpn-1.key: this file cannot be read: Permission denied' >&2; exit 1"

either_program = pytest.mark.parametrize("program", ["curl", "raftstore"])


class Gateway:
    """A directory with the scripts, and with fakes of the programs around them. `program` is how they ask the node."""

    def __init__(self, directory: Path, program: str = "raftstore") -> None:
        self.directory = directory
        self.program = program
        self.verdict = directory / "verdict"
        self.config = directory / "config"
        self.note = directory / f"openvpn.sock@1234.{CLIENT['daemon_pid']}"
        self.environment = CLIENT | {
            "PATH": f"{directory}:/usr/bin:/bin",
            "OPENVPN_SOCKET": f"{directory}/openvpn.sock",
            "RAFTSTORE_SOCKET": f"{directory}/vpn-1.sock" if program == "curl" else "",
            "client_connect_deferred_file": str(self.verdict),
            "client_connect_config_file": str(self.config),
        }
        for script in ("client-connect", "client-disconnect"):
            shutil.copy(SCRIPTS / script, directory)
        for name in ("curl", "raftstore", "hook"):
            self.fake(name, "exit 1")
        self.fake("sleep", "")
        self.answer()
        self.note.touch()  # The hook knows this instance.

    def fake(self, name: str, code: str) -> None:
        path = self.directory / name
        path.write_text(f'#!/bin/sh\ncd {self.directory}\nprintf "%s\\n" "$*" >>{name}.calls\n{code}\n')
        path.chmod(0o755)

    def answer(self, first: str = "") -> None:
        """Make the node answer with alice's session, after this shell code."""
        form = {"separators": (",", ":")} if self.program == "curl" else {"indent": 2}
        self.fake(self.program, f"{first}\necho '{json.dumps(ATTACHED, **form)}'")

    def calls(self, name: str = "") -> str:
        path = self.directory / f"{name or self.program}.calls"
        return path.read_text().replace(str(self.directory), "") if path.exists() else ""

    def begin_again(self) -> str:
        for path in self.directory.glob("*.calls"):
            path.unlink()
        self.verdict.write_text("")  # OpenVPN creates both.
        self.config.write_text("")
        return ""

    def run(self, script: str, *arguments: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a script as OpenVPN does. Reading its standard error also waits for its background part."""
        self.begin_again()
        command, environment = [self.directory / script, *arguments], self.environment | variables
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)

    def may_admit(self, connect: subprocess.CompletedProcess[str]) -> bool:
        """OpenVPN may read the verdict for the first time after all is done. Then a 0 refuses nobody."""
        is_disabled = "disable" in self.config.read_text().split()
        return connect.returncode == 0 and not self.verdict.read_text().startswith("2") and not is_disabled
