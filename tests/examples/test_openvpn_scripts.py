"""The scripts in examples/openvpn/ without OpenVPN, against a fake `raftstore` that records its calls."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from raftstore import Binding, Session, SessionState

SCRIPTS = Path(__file__).parents[2] / "examples" / "openvpn"
CLIENT = {"common_name": "alice", "time_unix": "1700000000", "trusted_port": "4000", "daemon_pid": "77"}
CLIENT |= {"untrusted_ip": "192.0.2.7", "untrusted_port": "4000", "RAFTSTORE_NODE": "vpn-1"}
UNREADABLE = "echo 'raftstore: vpn-1.key: this file cannot be read: Permission denied' >&2; exit 1"
BINDING = Binding("1700000000", "udp", "192.0.2.7:4000")
ATTACHED = Session("alice", SessionState.ATTACHED, "vpn-1", 1, 7, BINDING, 0, 0, last_binding=BINDING)
SESSION = f"case $2 in get) echo '{json.dumps({'session': ATTACHED.as_dict()}, indent=2)}'; exit ;; esac"


def call(
    directory: Path, script: str, answer: str = "", hook: str = "exit 1", **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a script as OpenVPN does. `answer` is the shell code with which `raftstore` answers."""
    shutil.copy(SCRIPTS / script, directory)
    programs = {"raftstore": f'echo "$*" >> calls\n{answer}', "hook": hook, "sleep": ""}
    for name, code in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{code}\n")
        (directory / name).chmod(0o755)
    environment = {"PATH": f"{directory}:/usr/bin:/bin", "client_connect_deferred_file": "verdict"}
    environment |= {"OPENVPN_SOCKET": f"{directory}/openvpn.sock"} | CLIENT | variables
    (directory / f"openvpn.sock@1234.{CLIENT['daemon_pid']}").touch()  # The hook knows this instance.
    # `cat` exits only after the background part has exited too, because that holds descriptor 3.
    command = ["sh", "-c", f"{directory / script} 3>&1 | cat"]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("variable", "address", "remote"),
    [("trusted_ip", "192.0.2.7", "192.0.2.7:4000"), ("trusted_ip6", "2001:db8::7", "[2001:db8::7]:4000")],
)
def test_the_binding_has_the_address_of_the_client(tmp_path: Path, variable: str, address: str, remote: str) -> None:
    call(tmp_path, "client-connect", **{variable: address})
    assert f"--binding 1700000000 udp {remote} " in (tmp_path / "calls").read_text()
    assert (tmp_path / "verdict").read_text() == "1\n"


@pytest.mark.parametrize(("option", "protocol"), [("udp6", "udp"), ("tcp-server", "tcp")])
def test_the_binding_has_the_protocol_of_the_instance(tmp_path: Path, option: str, protocol: str) -> None:
    call(tmp_path, "client-connect", trusted_ip="192.0.2.7", proto_1=option)
    assert f"--binding 1700000000 {protocol} " in (tmp_path / "calls").read_text()


@pytest.mark.parametrize("pid", ["7", "78", "1234", ""])
def test_an_instance_that_the_hook_does_not_know_admits_nobody(tmp_path: Path, pid: str) -> None:
    done = call(tmp_path, "client-connect", trusted_ip="192.0.2.7", daemon_pid=pid)
    assert (tmp_path / "verdict").read_text() == "0\n"
    assert f"its own management socket, {tmp_path}/openvpn.sock or" in done.stderr
    assert not (tmp_path / "calls").exists()


@pytest.mark.parametrize("name", ["alice smith", "192.0.2.7:4000", 'a"b', "UNDEF"])
def test_a_name_that_the_hook_could_not_stop_is_refused_with_a_reason(tmp_path: Path, name: str) -> None:
    done = call(tmp_path, "client-connect", common_name=name, trusted_ip="192.0.2.7")
    assert f"{name} is refused" in done.stderr
    assert not (tmp_path / "calls").exists()


@pytest.mark.parametrize("script", ["client-connect", "client-disconnect"])
def test_the_reason_for_a_failure_is_in_the_openvpn_log(tmp_path: Path, script: str) -> None:
    """This is what happens with OpenVPN's `user` option."""
    done = call(tmp_path, script, UNREADABLE, trusted_ip="192.0.2.7")
    [line] = done.stderr.splitlines()
    assert "alice" in line and "vpn-1.key: this file cannot be read" in line


def test_a_client_is_detached_although_its_session_was_renewed_meanwhile(tmp_path: Path) -> None:
    refuses_once = f"{SESSION}\n[ -e refused ] || {{ touch refused; exit 4; }}"
    done = call(tmp_path, "client-disconnect", refuses_once, trusted_ip="192.0.2.8")
    assert (tmp_path / "calls").read_text().count("session detach --expected-version 7") == 2
    assert done.stderr == ""


@pytest.mark.parametrize(
    "earlier",
    [{"time_unix": "1600000000"}, {"untrusted_port": "400"}, {"proto_1": "tcp-server"}, {"RAFTSTORE_NODE": "vpn-2"}],
)
def test_a_client_that_has_connected_again_is_not_detached(tmp_path: Path, earlier: dict[str, str]) -> None:
    """Both connections may have begun in the same second."""
    call(tmp_path, "client-disconnect", SESSION, **earlier)
    assert "detach" not in (tmp_path / "calls").read_text()


@pytest.mark.parametrize(("name", "is_detached"), [("alice", False), ("alice smith", True)])
def test_a_successor_that_has_not_attached_yet_is_spared(tmp_path: Path, name: str, is_detached: bool) -> None:
    call(tmp_path, "client-disconnect", SESSION, hook=f"echo login 1.2.3 {name}; echo end")
    assert ("detach" in (tmp_path / "calls").read_text()) is is_detached


def test_a_client_that_has_roamed_long_after_its_login_is_detached(tmp_path: Path) -> None:
    call(tmp_path, "client-disconnect", SESSION, untrusted_ip="198.51.100.1", time_duration="7200")
    assert "detach" in (tmp_path / "calls").read_text()
