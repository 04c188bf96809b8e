"""Commands say on stderr that rows may be stale, and what the gateways' placeholders mean. The rows stay the same."""

import sys

import pytest

from raftstore.cli.main import main
from raftstore.protocol.gateway_names import ADDRESS, ASLEEP, DIALLED, NOWHERE, UNANSWERED
from raftstore.types import Binding, Session, SessionState

SEEN = Binding("gateway", "udp", "203.0.113.9:4500")


def put(cluster, name, binding):
    for node in cluster.nodes.values():
        node.sessions[name] = Session(name, SessionState.ATTACHED, "vpn-1", 1, 1, binding, 0, 0)


@pytest.fixture
def at_terminal(cluster, capsys, monkeypatch):
    def run(*words):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        main([*words, "--config", str(cluster.path)], standalone_mode=False)
        return capsys.readouterr()

    return run


def lose_majority(cluster):
    cluster.stop("vpn-2", "vpn-3")
    cluster.nodes["vpn-1"].leader = None


@pytest.mark.parametrize("options", ["", "-o json", "--node vpn-1"])
@pytest.mark.parametrize(
    "command", ["session list", "session get alice --local", "session explain alice", "audit tail"]
)
def test_local_state_without_a_majority_is_said_to_be_stale(cluster, command, options):
    put(cluster, "alice", SEEN)
    words = f"{command} {options}".split()
    before = cluster.run(*words)
    assert (before.exit_code, before.stderr) == (0, "")
    lose_majority(cluster)
    after = cluster.run(*words)
    assert (after.exit_code, after.stdout) == (0, before.stdout.replace('stale": false', 'stale": true'))
    assert after.stderr.startswith("vpn-1 has no majority, so ") and after.stderr.count("may be stale") == 1


def test_a_list_is_stale_if_the_majority_goes_after_the_status(cluster, monkeypatch):
    put(cluster, "alice", SEEN)
    status = cluster.nodes["vpn-1"].status()
    lose_majority(cluster)
    monkeypatch.setattr(cluster.nodes["vpn-1"], "status", lambda: status)
    result = cluster.run("session", "list")
    assert result.exit_code == 0 and "alice" in result.stdout and "may be stale" in result.stderr


@pytest.mark.parametrize("command", ["session list", "session get alice --local"])
def test_the_absence_of_a_session_may_be_stale_too(cluster, command):
    lose_majority(cluster)
    assert "may be stale" in cluster.run(*command.split()).stderr


@pytest.mark.parametrize(
    ("name", "binding", "note"),
    [
        (ADDRESS, NOWHERE, "@address is the virtual IP, and not a client."),
        ("bob", NOWHERE, '"gateway udp none" means that the client has not been seen yet.'),
        ("bob", SEEN._replace(transport_id=ASLEEP), '"gateway-hears-nothing" means'),
        ("bob", SEEN._replace(proto=DIALLED), '"udp-dialled" means'),
        ("bob", SEEN._replace(proto=UNANSWERED), '"udp-unanswered" means'),
    ],
)
def test_a_table_explains_its_placeholders(cluster, at_terminal, name, binding, note):
    put(cluster, "alice", SEEN)
    put(cluster, name, binding)
    for command in (["session", "list"], ["session", "get", name]):
        result = at_terminal(*command)
        [line] = result.err.splitlines()
        assert line.startswith(note) and note not in result.out
        assert at_terminal(*command, "-o", "json").err == ""


@pytest.mark.parametrize("command", ["session list", "session get bob"])
def test_a_script_gets_no_note_from_a_healthy_cluster(cluster, command):
    """cron would mail it after each run."""
    put(cluster, ADDRESS, NOWHERE)
    put(cluster, "bob", NOWHERE)
    result = cluster.run(*command.split())
    assert (result.exit_code, result.stderr) == (0, "")


def test_a_placeholder_is_explained_once(cluster, at_terminal):
    put(cluster, "alice", NOWHERE)
    put(cluster, "bob", NOWHERE)
    assert at_terminal("session", "list").err.count("\n") == 1
