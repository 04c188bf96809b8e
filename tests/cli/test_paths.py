"""Where commands find cluster.conf, and `~` in the paths that they are given."""

import errno
import json
import os

import click
import pytest

from raftstore.cli.main import COMMANDS
from raftstore.cli.paths import TypedPath
from tests.support.fake_cluster import cli


@pytest.fixture
def places(tmp_path, monkeypatch):
    """A working directory, a home directory, and a stand-in for /etc/raftstore. All are empty."""
    for name in ("here", "home", "etc"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr("raftstore.cli.paths.SYSTEM_CONFIG", tmp_path / "etc" / "cluster.conf")
    return tmp_path


def write(path, cluster):
    path.write_text(f'cluster = "{cluster}"\n[[node]]\nid = "a"\npeer = "127.0.0.1:1"\napi = "unix:/nonexistent/a"\n')


def found(*options):
    return json.loads(cli("config", "check", "-o", "json", *options).stdout)["cluster"]


def test_the_nearest_file_wins(places, monkeypatch):
    write(places / "etc" / "cluster.conf", "machine")
    assert found() == "machine"
    write(places / "here" / "cluster.conf", "directory")
    assert found() == "directory"
    write(places / "home" / "a.conf", "variable")
    monkeypatch.setenv("RAFTSTORE_CONFIG", "~/a.conf")
    assert found() == "variable"
    write(places / "home" / "b.conf", "option")
    assert found("--config=~/b.conf") == found("~/b.conf") == "option"


def test_without_a_file_the_message_says_how_to_specify_one(places):
    result = cli("status")
    assert result.exit_code == 2
    assert f"no such file in {places / 'here'} or in {places / 'etc'}." in result.stderr
    assert "name it with --config FILE or RAFTSTORE_CONFIG. Only a new cluster needs" in result.stderr


def test_an_explicit_file_never_falls_back_to_the_system_file(places):
    write(places / "etc" / "cluster.conf", "machine")
    missing = f"raftstore: {places / 'here' / 'cluster.conf'}: no such file."
    assert missing in cli("status", "-c", "cluster.conf").stderr
    (places / "here" / "cluster.conf").symlink_to("gone")
    assert missing in cli("status").stderr


def test_a_file_in_an_inaccessible_directory_is_reported_as_unreadable(places, monkeypatch):
    """Permissions do not apply to root, so the test simulates the denial."""
    file = places / "etc" / "cluster.conf"

    def closed(function):
        def call(path, *more, **named):
            if path == file:
                raise PermissionError(errno.EACCES, "Permission denied")
            return function(path, *more, **named)

        return call

    monkeypatch.setattr(os, "lstat", closed(os.lstat))
    monkeypatch.setattr(type(file), "open", closed(type(file).open))
    assert f"{file}: the file cannot be read: Permission denied" in cli("status").stderr


def test_every_path_of_every_command_is_expanded():
    def parameters(command):
        yield from ((command.name, each) for each in command.params)
        for inner in getattr(command, "commands", {}).values():
            yield from parameters(inner)

    every = [each for command in COMMANDS for each in parameters(command.load())]
    paths = [(name, each) for name, each in every if isinstance(each.type, click.Path)]
    assert paths
    assert [(name, each.name) for name, each in paths if not isinstance(each.type, TypedPath)] == []
