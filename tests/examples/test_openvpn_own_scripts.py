"""The operator's own scripts behind the packaged ones, which must keep their verdicts without waiting for them."""

import os
import subprocess

import pytest

from raftstore.testing.waiting import PATIENCE_S
from tests.examples.openvpn_fakes import BINDING, SCRIPTS, Gateway, either_program
from tests.examples.openvpn_steps import FAULTS, with_each_fault

DEFER = 'echo 2 >"$client_connect_deferred_file"; (/bin/sleep 0.05; echo {}) >"$client_connect_deferred_file" &'
REFUSALS = ["exit 1", "exit 2", 'echo " disable" >"$1"', 'echo 0 >"$client_connect_deferred_file"', DEFER.format(0)]


def connect(gateway, code):
    gateway.fake("mine", code)
    return gateway.run("client-connect", gateway.directory / "mine", gateway.config)


@pytest.mark.parametrize("code", ["", DEFER.format(1)])
def test_a_connect_script_configures_the_client_that_it_admits(tmp_path, code):
    gateway = Gateway(tmp_path)
    connect(gateway, f'echo "push ping" >"$1"\n{code}')
    assert (gateway.verdict.read_text(), gateway.config.read_text()) == ("1\n", "push ping\n")
    assert "attach" in gateway.calls()
    assert not list(tmp_path.glob("verdict.*"))


@pytest.mark.parametrize("code", REFUSALS)
def test_a_client_that_a_connect_script_refuses_takes_no_session(tmp_path, code):
    gateway = Gateway(tmp_path)
    done = connect(gateway, code)
    assert not gateway.may_admit(done)
    assert gateway.verdict.read_text() == "0\n"
    assert f"alice is refused by {tmp_path}/mine" in done.stderr
    assert not gateway.calls()


def test_a_connect_script_cannot_admit_a_client_without_its_session(tmp_path):
    gateway = Gateway(tmp_path)
    gateway.fake("raftstore", "exit 1")
    assert not gateway.may_admit(connect(gateway, 'echo 1 >"$client_connect_deferred_file"'))


@pytest.mark.parametrize("fault", FAULTS)
def test_no_fault_admits_a_client_that_a_connect_script_has_refused(tmp_path, fault):
    gateway = Gateway(tmp_path)
    gateway.fake("mine", "exit 1")
    command = [tmp_path / "client-connect", tmp_path / "mine", gateway.config]
    for step, done in with_each_fault(fault, command, gateway.environment, gateway.begin_again):
        assert not gateway.may_admit(done), step


def test_a_connect_script_that_hangs_is_stopped(tmp_path):
    gateway = Gateway(tmp_path)
    script = tmp_path / "client-connect"
    script.write_text(script.read_text().replace("OWN_MAX_S=120", "OWN_MAX_S=0.05"))
    done = connect(gateway, "/bin/sleep 1000")
    assert not gateway.may_admit(done)
    assert "has taken more than 0.05 s" in done.stderr
    assert gateway.calls("hook") == "refuse\n"


@either_program
@pytest.mark.parametrize(("began_s", "now_s", "is_admitted"), [(-20, 9, False), (20, 29, True), (-20, -9, True)])
def test_a_slow_login_yields_only_to_a_later_one(tmp_path, program, began_s, now_s, is_admitted):
    """The times are relative to the start of the connection that has the session."""
    gateway, other_s = Gateway(tmp_path, program), int(BINDING.transport_id)
    gateway.fake("date", f"echo {other_s + now_s}")
    done = gateway.run("client-connect", time_unix=str(other_s + began_s))
    assert gateway.may_admit(done) is is_admitted
    assert ("attach" in gateway.calls()) is is_admitted


def test_a_disconnect_script_runs_with_its_arguments(tmp_path):
    gateway = Gateway(tmp_path)
    gateway.fake("mine", "exit 1")
    done = gateway.run("client-disconnect", tmp_path / "mine", "two words")
    assert gateway.calls("mine") == "two words\n"
    assert "mine has failed for alice" in done.stderr
    assert "detach" in gateway.calls()


class PasswordCheck:
    """Plays OpenVPN, which deletes the password file as soon as its script has exited."""

    def __init__(self, directory, code):
        self.verdict, password, mine = directory / "verdict", directory / "openvpn_up_1.tmp", directory / "mine"
        self.verdict.touch()
        password.write_text("alice\nsecret\n")
        mine.write_text(f"#!/bin/sh\nread go <{directory}/go\n{code}\n")
        mine.chmod(0o755)
        os.mkfifo(directory / "go")
        environment = {"PATH": "/usr/bin:/bin", "auth_control_file": str(self.verdict)}
        command = [SCRIPTS / "check-password", mine, "two words", password]
        with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as process:
            assert process.wait(PATIENCE_S) == 2
            assert self.verdict.read_text() == ""
            password.unlink()
            (directory / "go").write_text("\n")
            self.log = process.stderr.read()


@pytest.mark.parametrize(
    ("code", "verdict"),
    [
        ('exec 3<&-; [ "$1" = "two words" ] && [ "$(tail -n 1 "$2")" = secret ] && grep -q alice "$2"', "1\n"),
        ("exit 1", "0\n"),
        ("kill -KILL $$", "0\n"),
        ("exit 2", ""),
        ('echo 1 >"$auth_control_file"; exit 2', "1\n"),
    ],
)
def test_a_password_check_decides_after_openvpn_has_gone_on(tmp_path, code, verdict):
    assert PasswordCheck(tmp_path, code).verdict.read_text() == verdict


@pytest.mark.parametrize("arguments", [[], ["/tmp/openvpn_up_1.tmp"]])
@pytest.mark.parametrize("environment", [{"auth_control_file": "x"}, {"script_type": "client-crresponse"}, {}])
def test_without_a_check_every_client_is_refused(arguments, environment):
    done = subprocess.run([SCRIPTS / "check-password", *arguments], env=environment, capture_output=True, text=True)
    assert done.returncode == 1
    assert "every client is refused" in done.stderr


@pytest.mark.parametrize("status", [0, 1])
def test_a_password_check_decides_by_itself_where_openvpn_cannot_defer(status):
    command = [SCRIPTS / "check-password", "/bin/sh", "-c", f"exit {status}"]
    done = subprocess.run(command, env={}, capture_output=True, text=True)
    assert done.returncode == status
    assert "OpenVPN serves nobody while it waits for /bin/sh" in done.stderr
