"""A command in a hint can be pasted into a shell, whatever the names and paths in it contain."""

import re
import subprocess

import pytest

from raftstore.errors import OutcomeUnknown
from raftstore.transport.key_modes import advice_on_mode
from raftstore.types import OpId
from raftstore.wireguard.clients.entry import unreadable
from tests.support.fake_cluster import CONFIG, cli

each_id = pytest.mark.parametrize("name", ["o'neil$HOME;x", "$(id)", "*", "--help", "-a&b"])


def pasted(text):
    """Return the words into which a shell splits the text."""
    done = subprocess.run(["sh", "-c", f"printf '%s\\n' {text}"], capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


def create(cluster, name):
    assert cli("session", "create", "--config", str(cluster.path), "--", name).exit_code == 0


@each_id
def test_the_hint_of_session_list_shows_the_next_page(cluster, name):
    create(cluster, name)
    create(cluster, "z")
    words = pasted(re.search("--after .*", cluster.run("session", "list", "--limit", "1").stderr)[0])
    assert words == ["--after", name]
    assert [each["session_id"] for each in cluster.json("session", "list", *words)["sessions"]] == ["z"]


@each_id
@pytest.mark.parametrize("seq", [0, 7])
def test_the_hint_after_an_unknown_outcome_shows_the_session(cluster, name, seq):
    create(cluster, name)
    cluster.nodes["vpn-1"].failure = OutcomeUnknown(OpId("vpn-1", 1, seq), session_id=name)
    said = cli("session", "renew", "-e", "1", "--ttl", "1h", "--config", str(cluster.path), "--", name).stderr
    cluster.nodes["vpn-1"].failure = None
    words = pasted(re.search("`raftstore session get (.*?)`", said)[1])
    shown = cli("session", "get", "--config", str(cluster.path), *words)
    assert shown.stdout.split()[:2] == ["session", name]


@each_id
def test_the_hint_for_a_damaged_client_names_it(name):
    words = pasted(re.search("`raftstore wireguard remove (.*)`", str(unreadable(name)))[1])
    assert words == (["--", name] if name.startswith("-") else [name])


def test_the_hint_to_start_a_node_preserves_spaces_in_its_path(tmp_path):
    path = tmp_path / "a  b\u3000c's"
    path.write_text(CONFIG)
    said = cli("session", "list", "--config", str(path)).stderr
    assert pasted(re.search("`raftstore run (.*?)`", said)[1]) == ["-c", str(path), "--node", "ID"]


def test_the_hint_for_the_mode_of_a_key_works(tmp_path):
    key = tmp_path / "my $keys; 1.key"
    key.touch()
    key.chmod(0o644)
    subprocess.run(["sh", "-c", re.search("`(.*)`", advice_on_mode(key))[1]], check=True, cwd=tmp_path)
    assert advice_on_mode(key) is None
