"""`install` writes the OpenVPN scripts, and keeps those that are not its own. See also tests/released."""

import hashlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftstore import deploy
from raftstore.cli.main import main
from raftstore.hook.released_scripts import CHECKSUMS
from raftstore.hook.scripts import SCRIPTS
from raftstore.install import RunOptions

pytestmark = pytest.mark.slow

DETAILS = Path(__file__).parents[2] / "docs/reference/openvpn-details.md"


def packaged(name):
    return deploy.text(f"openvpn/{name}")


def with_hook(path):
    return RunOptions(str(path), no_gate=True)


@pytest.fixture
def write_earlier(monkeypatch):
    """A function that writes the four scripts of an earlier release into a directory."""

    def write(directory):
        directory.mkdir(parents=True, exist_ok=True)
        for name in SCRIPTS:
            text = packaged(name).replace("# raftstore-release: ", "# raftstore-release: 0.11.1 and not ")
            monkeypatch.setitem(CHECKSUMS, name, {hashlib.sha256(text.encode()).hexdigest()})
            (directory / name).write_text(text)

    return write


def test_the_scripts_are_written_once_and_outlive_the_node(desk, host):
    before = host.everything()
    host.install(desk.bundle(), options=with_hook(host.etc / "hook"), dry_run=True)
    assert host.everything() == before
    host.install(desk.bundle(), options=with_hook(host.etc / "hook"))
    assert host.install(desk.bundle()).steps == ()
    assert any(f"The scripts stay in {host.etc}" in note for note in host.uninstall().notes)
    for name in SCRIPTS:
        assert (host.etc / name).read_text() == packaged(name)
        assert (host.etc / name).stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize(
    ("directory", "hook"), [("etc/raftstore", "hook"), ("etc/openvpn", "hook"), ("etc/raftstore", "my-wrapper")]
)
def test_an_upgrade_replaces_all_unedited_copies(desk, host, write_earlier, directory, hook):
    directory = host.root / directory
    host.install(desk.bundle(), options=with_hook(directory / hook))
    write_earlier(directory)
    assert host.install(desk.bundle()).notes == ()
    assert all((directory / name).read_text() == packaged(name) for name in SCRIPTS)


def test_edited_linked_and_foreign_scripts_are_kept(desk, host, write_earlier):
    write_earlier(host.etc)
    kept = {
        "hook": packaged("hook") + "# edited\n",
        "client-connect": (host.etc / "client-connect").read_text() + "# edited\n",
        "client-disconnect": "#!/bin/sh\n",
    }
    for name, text in kept.items():
        (host.etc / name).write_text(text)
    (host.etc / "check-password").symlink_to((host.etc / "check-password").rename(host.root / "managed"))
    edited, linked = host.install(desk.bundle(), options=with_hook(host.etc / "hook")).notes
    assert "client-connect is from an earlier release" in edited and "was edited" in edited
    assert "check-password" in linked and (host.etc / "check-password").is_symlink()
    assert {name: (host.etc / name).read_text() for name in kept} == kept


def test_the_targets_of_linked_scripts_are_kept(desk, host, write_earlier):
    """The command resolves the path of its hook."""
    managed = host.root / "managed"
    write_earlier(managed)
    host.etc.mkdir(parents=True, exist_ok=True)
    for name in SCRIPTS:
        (host.etc / name).symlink_to(managed / name)
    notes = host.install(desk.bundle(), options=with_hook(managed / "hook")).notes
    assert all((managed / name).read_text() != packaged(name) for name in SCRIPTS)
    assert len(notes) == len(SCRIPTS) and all("it is a symlink" in note for note in notes)


def test_scripts_on_a_read_only_file_system_stop_no_upgrade(desk, host, write_earlier, monkeypatch):
    image = host.root / "image"
    write_earlier(image)
    statvfs = os.statvfs

    def with_read_only_image(path):
        real = statvfs(path)
        is_inside = not isinstance(path, int) and Path(path).is_relative_to(image)
        return os.statvfs_result((*real[:8], os.ST_RDONLY, real[9])) if is_inside else real

    monkeypatch.setattr(os, "statvfs", with_read_only_image)
    installed = host.install(desk.bundle(), options=with_hook(image / "hook"))
    assert not any(str(image) in step for step in installed.steps)
    assert len(installed.notes) == len(SCRIPTS) and all("is read-only" in note for note in installed.notes)


@pytest.mark.parametrize("hook", [None, "etc/raftstore/hook", "opt/hook"])
def test_a_node_without_our_hook_gets_no_scripts(desk, host, hook):
    if hook:
        (host.root / hook).parent.mkdir()
        (host.root / hook).write_text("#!/bin/sh\n")
    host.install(desk.bundle(), options=hook and with_hook(host.root / hook))
    assert not hook or (host.root / hook).read_text() == "#!/bin/sh\n"
    assert not os.path.lexists(host.etc / "client-connect")
    assert not any("scripts" in note for note in host.uninstall().notes)


@pytest.mark.parametrize(("hook", "blamed"), [("/etc/raftstore/hook", "no.bundle"), ("/etc/raftstore/hok", "--hook")])
def test_only_the_packaged_hook_may_be_missing(tmp_path, hook, blamed):
    result = CliRunner().invoke(main, ["install", "--dry-run", str(tmp_path / "no.bundle"), "--hook", hook])
    assert result.exit_code and blamed in result.output + str(result.exception)


@pytest.mark.real_clock
def test_the_manual_writes_the_scripts_without_install(tmp_path):
    [commands] = re.findall(r"^    mkdir -p /etc/raftstore.*?^$", DETAILS.read_text(), re.DOTALL | re.MULTILINE)
    environment = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    subprocess.run(["sh", "-ec", commands.replace("/etc/", f"{tmp_path}/")], env=environment, check=True)
    for name in SCRIPTS:
        path = tmp_path / "raftstore" / name
        assert path.read_text() == packaged(name) and path.stat().st_mode & 0o777 == 0o755
