"""On a terminal, the commands neither cut off the operator's own client unasked, nor lose a new key."""

import io
import os
import pty
import subprocess
import sys

import click
import pytest

from raftstore.cli.main import main
from raftstore.errors import OutcomeUnknown, Unavailable
from raftstore.manage.wireguard.login import client_at, login_address
from raftstore.types import OpId, Reason, Table
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.clients.keys import public_key
from tests.cli.wireguard_rig import OTHER_KEY, alice, change, table, value

QUESTION = "You are logged in through alice."
CUTS = [
    ("disable",),
    ("remove",),
    ("set", "--new-key"),
    ("set", "--public-key", OTHER_KEY),
    ("set", "--address", "10.0.0.13"),
    ("set", "--network", ""),
    ("set", "--preshared-key"),
    ("set", "--no-preshared-key"),
    ("set", "--expires", "1h"),
    ("set", "--allow", "10.0.0.20"),
]


@pytest.fixture
def at_home(gateways, monkeypatch):
    """The operator is logged in through alice, which has a network behind it."""
    options = ("--network", "192.168.7.0/24", "--preshared-key", "--expires", "30d")
    assert gateways.run("wireguard", "add", "alice", *options).exit_code == 0
    assert gateways.run("wireguard", "add", "bob").exit_code == 0
    monkeypatch.setenv("SSH_CONNECTION", f"{alice(gateways).addresses[0]} 50000 10.0.0.1 22")
    return gateways


class Screen(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def terminal(at_home, monkeypatch):
    """Runs a command on a terminal, and returns its exit status and the screen. `answer` may look at the screen."""

    def run(*arguments, answer=lambda _screen: False):
        screen = Screen()

        def confirm(question, **_options):
            screen.write(f"{question}\n")
            if not answer(screen.getvalue()):
                raise click.Abort

        with monkeypatch.context() as patch, pytest.raises(SystemExit) as exited:
            patch.setattr(click, "confirm", confirm)
            for stream in ("stdin", "stdout", "stderr"):
                patch.setattr(sys, stream, screen)
            main(["wireguard", *arguments, "--config", str(at_home.path)])
        return exited.value.code, screen.getvalue()

    return run


@pytest.mark.parametrize("cut", CUTS, ids=lambda cut: " ".join(cut[:2]))
def test_a_command_asks_before_it_cuts_off_the_operator(at_home, terminal, cut):
    before = table(at_home)
    status, screen = terminal(*cut, "alice")
    assert (status, QUESTION in screen, table(at_home)) == (1, True, before)
    assert terminal(*cut, "alice", answer=lambda _screen: True)[0] == 0
    assert table(at_home) != before


@pytest.mark.parametrize("cut", CUTS[:3], ids=lambda cut: cut[0])
def test_a_script_is_not_asked(at_home, cut):
    before = table(at_home)
    result = at_home.run("wireguard", *cut, "alice")
    assert (result.exit_code, "logged in" in result.output, "in effect" in result.output) == (0, False, False)
    assert table(at_home) != before


@pytest.mark.parametrize(
    "arguments",
    [
        ("disable", "bob"),
        ("set", "bob", "--new-key"),
        ("set", "alice", "--label", "home"),
        ("set", "alice", "--expires", "60d"),
        ("set", "alice", "--expires", "never"),
        ("set", "alice", "--network", "192.168.7.0/24"),
        ("set", "alice", "--new-key", "--yes"),
        ("disable", "alice", "--yes"),
        ("remove", "alice", "--yes"),
    ],
    ids=" ".join,
)
def test_nothing_else_is_asked(terminal, arguments):
    status, screen = terminal(*arguments)
    assert (status, "logged in" in screen) == (0, False)


def test_a_login_from_behind_a_site_counts_until_that_is_disabled(at_home, terminal, monkeypatch):
    monkeypatch.setenv("SSH_CONNECTION", "::ffff:192.168.7.20 50000 ::ffff:10.0.0.1 22")
    assert QUESTION in terminal("remove", "alice")[1]
    at_home.run("wireguard", "disable", "alice")
    assert terminal("remove", "alice")[0] == 0


def test_an_unreadable_client_can_still_be_removed(at_home, terminal):
    at_home.nodes["vpn-1"].shared_table = Table(9, table(at_home) | {CLIENTS + "bob": b"[]"})
    assert (terminal("remove", "bob")[0], CLIENTS + "bob" in table(at_home)) == (0, False)


def test_the_keys_that_were_shown_before_the_question_take_effect(at_home, terminal):
    status, screen = terminal("set", "alice", "--new-key", "--preshared-key", answer=lambda seen: "PrivateKey" in seen)
    assert (status, QUESTION in screen, public_key(*value(screen, "PrivateKey"))) == (0, True, alice(at_home).key)
    assert value(screen, "PresharedKey") == value(at_home.run("wireguard", "show", "alice").stdout, "PresharedKey")


def test_a_change_during_the_question_is_not_overwritten(at_home, terminal, tmp_path):
    file = tmp_path / "alice.conf"
    meanwhile = lambda _screen: change(at_home, "--public-key", OTHER_KEY)  # noqa: E731
    status, screen = terminal("set", "alice", "--new-key", "--file", str(file), answer=meanwhile)
    assert (status, alice(at_home).key, file.exists()) == (1, OTHER_KEY, False)
    assert "alice has changed since" in screen and "is not in effect" in screen


@pytest.mark.parametrize(
    ("failure", "status", "is_kept"),
    [(OutcomeUnknown(OpId("vpn-1", 1, 1), Reason.NO_QUORUM), 5, True), (Unavailable(Reason.NO_QUORUM), 3, False)],
    ids=["unknown", "refused"],
)
def test_a_new_key_is_kept_if_it_may_be_in_effect(at_home, terminal, monkeypatch, tmp_path, failure, status, is_kept):
    async def fail(*_):
        raise failure

    monkeypatch.setattr(at_home.nodes["vpn-1"], "change_table", fail)
    file = tmp_path / "bob.conf"
    exited, screen = terminal("set", "bob", "--new-key", "--file", str(file))
    assert (exited, file.exists() and "PrivateKey" in file.read_text()) == (status, is_kept)
    assert ("may be in effect" if is_kept else "is not in effect") in screen


@pytest.mark.real_clock
def test_a_real_terminal_is_asked_although_sudo_has_dropped_the_variable(at_home):
    """The shell keeps its environment while it waits, as the one that has started `sudo` does."""
    before = table(at_home)
    command = [sys.executable, "-m", "raftstore", "wireguard", "disable", "alice", "--config", str(at_home.path)]
    shell = ["sh", "-c", 'env -u SSH_CONNECTION "$@"; exit $?', "sh", *command]
    keyboard, line = pty.openpty()
    try:
        os.write(keyboard, b"\n")
        status = subprocess.run(shell, stdin=line, stdout=line, stderr=line, check=False).returncode
        assert (status, table(at_home)) == (1, before)
        assert QUESTION in os.read(keyboard, 4_096).decode()
    finally:
        os.close(keyboard)
        os.close(line)


@pytest.mark.parametrize(
    ("connection", "client"),
    [
        ("10.8.0.2 50000 10.0.0.1 22", "laptop"),
        ("10.8.0.3 50000 10.0.0.1 22", "site"),
        ("fd00:0::2 50000 fd00::1 22", "laptop"),
        ("::ffff:10.8.0.2 50000 ::ffff:10.0.0.1 22", "laptop"),
        ("fe80::2%eth0 50000 fe80::1%eth0 22", None),
        ("10.9.0.2 50000 10.8.0.2 22", None),
    ],
)
def test_the_longest_prefix_decides_whose_address_it_is(monkeypatch, connection, client):
    monkeypatch.setenv("SSH_CONNECTION", connection)
    routes = {"laptop": ("10.8.0.2", "fd00::2"), "site": ("10.8.0.0/16",), "broken": ("nonsense",)}
    assert client_at(login_address(), routes) == client


@pytest.mark.parametrize(
    "connection", ["", " ", "UNKNOWN 65535 UNKNOWN 65535", "10.8.0.2/32", "10.8.0.256 1", "\udcff"]
)
def test_a_malformed_variable_names_no_address(monkeypatch, connection):
    monkeypatch.setenv("SSH_CONNECTION", connection)
    assert login_address() is None
