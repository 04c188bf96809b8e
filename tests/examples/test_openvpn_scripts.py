"""OpenVPN's connect and disconnect scripts, against a fake `raftstore` and a fake `curl` that record their calls."""

import json
import shutil
import socket
from pathlib import Path
from urllib.parse import unquote

import pytest

from raftstore import Binding
from tests.examples.openvpn_fakes import (
    BINDING,
    REFUSED,
    UNREADABLE,
    Gateway,
    either_program,
)
from tests.examples.openvpn_steps import FAULTS, with_each_fault


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("case", ["attached", "refused", "unknown instance", "known later"])
@either_program
def test_no_fault_admits_a_client_without_its_session(tmp_path: Path, program: str, case: str, fault: str) -> None:
    gateway = Gateway(tmp_path, program)
    if case == "refused":
        gateway.fake(program, REFUSED if program == "curl" else UNREADABLE)
    elif case == "known later":
        gateway.fake("sleep", f"echo 1700000000 alice >{gateway.note}")
    elif case == "unknown instance":
        script = tmp_path / "client-connect"  # Further rounds of waiting are the same steps.
        script.write_text(script.read_text().replace("KNOWN_WITHIN_S=15", "KNOWN_WITHIN_S=1"))

    def prepare() -> str:
        if case in ("known later", "unknown instance"):
            gateway.note.unlink(missing_ok=True)
        return gateway.begin_again()

    can_attach = case in ("attached", "known later")
    for step, done in with_each_fault(fault, [tmp_path / "client-connect"], gateway.environment, prepare):
        is_admitted = gateway.may_admit(done)
        if not step:
            assert is_admitted is can_attach
        if is_admitted:
            assert can_attach and "attach" in gateway.calls(), step
        elif fault == "fails" and (can_attach or not step):  # A second failure may be that of the log itself.
            assert "client-connect: alice is" in done.stderr, step


@pytest.mark.parametrize("fault", FAULTS)
@either_program
def test_no_fault_detaches_the_session_of_a_later_connection(tmp_path: Path, program: str, fault: str) -> None:
    gateway = Gateway(tmp_path, program)
    earlier = gateway.environment | {"untrusted_port": "3999"}
    for step, _ in with_each_fault(fault, [tmp_path / "client-disconnect"], earlier, gateway.begin_again):
        assert "detach" not in gateway.calls(), step


@pytest.mark.parametrize(
    ("variables", "binding"),
    [
        ({"proto_1": "udp6"}, "udp 192.0.2.7:4000"),
        ({"proto_1": "tcp-server"}, "tcp 192.0.2.7:4000"),
        ({"trusted_ip": "", "trusted_ip6": "2001:db8::7"}, "udp [2001:db8::7]:4000"),
    ],
)
def test_the_binding_names_the_connection(tmp_path: Path, variables: dict[str, str], binding: str) -> None:
    gateway = Gateway(tmp_path)
    gateway.run("client-connect", **variables)
    assert f"--binding 1700000000 {binding} " in gateway.calls()
    assert gateway.verdict.read_text() == "1\n"


@pytest.mark.parametrize("protocol", ["udp", "tcp"])
def test_with_several_sockets_the_binding_has_the_protocol_of_the_client(tmp_path: Path, protocol: str) -> None:
    """OpenVPN 2.7 sets these variables."""
    gateway = Gateway(tmp_path, "curl")
    sockets = {"proto_1": "udp", "local_port_1": "1194", "proto_2": "tcp-server", "local_port_2": "443"}
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        port = client.getsockname()[1] if protocol == "tcp" else 9
        gateway.run("client-connect", trusted_ip="127.0.0.1", trusted_port=str(port), **sockets)
    assert f'"proto":"{protocol}"' in gateway.calls()
    assert "port 1194/udp\tport 443/tcp" in gateway.calls()
    gateway.run("client-disconnect", **sockets | {"proto_1": "tcp-server", "proto_2": "udp"})
    assert "detach" in gateway.calls()


@pytest.mark.parametrize("script", ["client-connect", "client-disconnect"])
def test_with_curl_no_script_starts_python(tmp_path: Path, script: str) -> None:
    gateway = Gateway(tmp_path, "curl")
    assert gateway.run(script).stderr == ""
    assert ("/attach" if script == "client-connect" else "/detach") in gateway.calls()
    assert not gateway.calls("raftstore")


@pytest.mark.parametrize("script", ["client-connect", "client-disconnect"])
def test_without_curl_the_scripts_use_the_command(tmp_path: Path, script: str) -> None:
    gateway = Gateway(tmp_path)
    (tmp_path / "curl").unlink()
    (tmp_path / "timeout").symlink_to(str(shutil.which("timeout")))
    gateway.run(script, PATH=str(tmp_path), RAFTSTORE_SOCKET=f"{tmp_path}/vpn-1.sock")
    assert ("session attach" if script == "client-connect" else "session detach") in gateway.calls()


@pytest.mark.parametrize("script", ["client-connect", "client-disconnect"])
@pytest.mark.parametrize("name", ["../../node/drain?", "a#b", "%41", "[1-9]", "$(id)", "-n"])
def test_a_name_stays_text_in_the_request(tmp_path: Path, script: str, name: str) -> None:
    gateway = Gateway(tmp_path, "curl")
    gateway.run(script, common_name=name)
    part = gateway.calls().splitlines()[0].split("/v1/sessions/")[1].removesuffix("/attach")
    assert unquote(part) == name
    assert part.replace("%", "").isalnum()


@pytest.mark.parametrize("other", [{"RAFTSTORE_NODE": "vpn-2"}, {"common_name": "bob"}])
def test_an_answer_for_another_node_or_session_admits_nobody(tmp_path: Path, other: dict[str, str]) -> None:
    gateway = Gateway(tmp_path, "curl")
    assert not gateway.may_admit(gateway.run("client-connect", **other))


def test_a_socket_without_a_node_is_not_reported_as_a_tcp_port(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, "curl")
    gateway.fake("curl", "echo 'curl: (7) Failed to connect to localhost port 80 after 0 ms' >&2; exit 7")
    logged = gateway.run("client-connect").stderr
    assert "vpn-1.sock: no node listens there" in logged and "port 80" not in logged


def test_a_refused_login_is_sent_away_without_a_release(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, "curl")
    gateway.fake("curl", REFUSED)
    gateway.fake("hook", "cat >given")
    assert "DRAINING" in gateway.run("client-connect").stderr
    assert gateway.calls("hook") == "refuse\n"
    assert Binding(**json.loads((tmp_path / "given").read_text())["binding"]) == BINDING


@pytest.mark.parametrize("is_read", [False, True])
def test_the_verdict_file_of_a_refused_login_stays_until_openvpn_has_read_it(tmp_path: Path, is_read: bool) -> None:
    gateway = Gateway(tmp_path)
    gateway.fake("raftstore", UNREADABLE)
    gateway.fake("sleep", "touch -a -d '1 minute' verdict" if is_read else "")
    gateway.run("client-connect")
    assert gateway.verdict.exists() is not is_read


@pytest.mark.parametrize("pid", ["7", "78", "1234", ""])
def test_an_instance_that_the_hook_does_not_know_admits_nobody(tmp_path: Path, pid: str) -> None:
    gateway = Gateway(tmp_path)
    done = gateway.run("client-connect", daemon_pid=pid)
    assert not gateway.may_admit(done)
    assert f"its own management socket, {tmp_path}/openvpn.sock or" in done.stderr
    assert not gateway.calls()
    assert not gateway.calls("hook")  # It would make the instance known, although the node may look elsewhere.


@pytest.mark.parametrize("meanwhile", ["echo 1700000000 bob >$note", "echo 1700000000 alice >$note; rm verdict"])
def test_a_login_that_has_ended_while_its_script_waited_does_not_attach(tmp_path: Path, meanwhile: str) -> None:
    gateway = Gateway(tmp_path)
    gateway.note.unlink()
    gateway.fake("sleep", f"note={gateway.note}; {meanwhile}")
    assert "ended" in gateway.run("client-connect").stderr
    assert not gateway.calls()


@pytest.mark.parametrize("name", ["alice smith", "192.0.2.7:4000", 'a"b', "UNDEF"])
def test_a_name_that_the_hook_could_not_stop_is_refused_with_a_reason(tmp_path: Path, name: str) -> None:
    gateway = Gateway(tmp_path)
    assert f"{name} is refused" in gateway.run("client-connect", common_name=name).stderr
    assert not gateway.calls()


@pytest.mark.parametrize("script", ["client-connect", "client-disconnect"])
@either_program
def test_the_reason_for_a_failure_is_in_the_openvpn_log(tmp_path: Path, program: str, script: str) -> None:
    gateway = Gateway(tmp_path, program)
    gateway.fake(program, UNREADABLE)
    [line] = gateway.run(script).stderr.splitlines()
    assert "alice" in line and "Permission denied" in line


@either_program
def test_a_client_is_detached_although_its_session_was_renewed_meanwhile(tmp_path: Path, program: str) -> None:
    gateway = Gateway(tmp_path, program)
    gateway.answer('case "$*" in *expected?version*) [ -e refused ] || { touch refused; exit 4; } ;; esac')
    assert gateway.run("client-disconnect", trusted_ip="192.0.2.8").stderr == ""
    assert gateway.calls().count('{"expected_version":7}' if program == "curl" else "--expected-version 7") == 2


@pytest.mark.parametrize(
    "earlier",
    [{"time_unix": "1600000000"}, {"untrusted_port": "400"}, {"proto_1": "tcp-server"}, {"RAFTSTORE_NODE": "vpn-2"}],
)
@either_program
def test_a_client_that_has_connected_again_is_not_detached(tmp_path: Path, program: str, earlier: dict) -> None:
    """Both connections may have begun in the same second."""
    gateway = Gateway(tmp_path, program)
    gateway.run("client-disconnect", **earlier)
    assert "detach" not in gateway.calls()


@pytest.mark.parametrize(("name", "is_detached"), [("alice", False), ("alice smith", True)])
def test_a_successor_that_has_not_attached_yet_is_spared(tmp_path: Path, name: str, is_detached: bool) -> None:
    gateway = Gateway(tmp_path)
    gateway.fake("hook", f"echo login 1.2.3 {name}; echo end")
    gateway.run("client-disconnect")
    assert ("detach" in gateway.calls()) is is_detached


def test_a_client_that_has_roamed_long_after_its_login_is_detached(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    gateway.run("client-disconnect", untrusted_ip="198.51.100.1", time_duration="7200")
    assert "detach" in gateway.calls()


@pytest.mark.parametrize(("device", "needs_address"), [("tun7", True), ("tap7", False)])
def test_the_hook_names_the_device_that_openvpn_has_kept_through_a_soft_restart(tmp_path, device, needs_address):
    """After SIGUSR1 with `persist-tun`, OpenVPN sets neither `dev` nor `dev_type`."""
    gateway = Gateway(tmp_path, "curl")
    (tmp_path / "openvpn.sock@1234+setup").write_text(f"77 state\ndevice {device}\nport 1194/udp\n")
    assert gateway.may_admit(gateway.run("client-connect", ifconfig_pool_remote_ip="10.8.0.2"))
    assert f"Raftstore-Login: device {device}" in gateway.calls()
    assert gateway.may_admit(gateway.run("client-connect")) is not needs_address
