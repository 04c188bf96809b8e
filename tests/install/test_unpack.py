"""`unpack` writes a node's files for a program that embeds it, and touches nothing else."""

import os

import pytest

from raftstore import ClusterConfig
from raftstore.install import InstallError, unpack
from tests.install.scratch_machine import Desk
from tests.support.fake_cluster import cli


def test_all_files_go_into_one_private_directory_and_a_newer_bundle_updates_them(desk, host, tmp_path):
    directory, before = tmp_path / "app/node", host.contents()
    assert unpack(desk.bundle(), directory, host.machine, dry_run=True).steps and not directory.exists()
    assert str(directory / "cluster.conf") in unpack(desk.bundle(), directory, host.machine).next_steps

    node = ClusterConfig.load(directory / "cluster.conf").node("vpn-2")
    assert node.data_dir.is_relative_to(directory) and not (directory / "data").is_symlink()
    assert directory.stat().st_mode & 0o777 == 0o700 and node.key.stat().st_mode & 0o777 == 0o600
    assert not unpack(desk.bundle(), directory, host.machine).steps

    certificate = node.cert.read_bytes()
    desk.renew()
    unpack(desk.bundle(), directory, host.machine)
    assert node.cert.read_bytes() != certificate and host.contents() == before


def test_the_directory_of_another_node_or_cluster_is_refused(desk, host, tmp_path):
    unpack(desk.bundle(), tmp_path / "node", host.machine)
    for other in (desk.bundle("vpn-1"), Desk(tmp_path / "other").bundle()):
        with pytest.raises(InstallError):
            unpack(other, tmp_path / "node", host.machine)


def test_a_directory_of_another_user_is_refused(desk, host, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    with pytest.raises(InstallError, match="Run this as the user who runs the program"):
        unpack(desk.bundle(), tmp_path, host.machine)


def test_a_node_that_a_service_runs_is_refused(desk, host, tmp_path):
    wants = host.machine.unit_path.parent / "multi-user.target.wants"
    wants.mkdir(parents=True, exist_ok=True)
    (wants / "raftstore@vpn-2.service").touch()
    with pytest.raises(InstallError, match="raftstore@vpn-2 runs this node"):
        unpack(desk.bundle(), tmp_path / "node", host.machine)
    assert not (tmp_path / "node").exists()


def test_the_command_says_how_to_go_on(tmp_path):
    assert cli("init", str(tmp_path / "desk"), *(f"--host=192.0.2.{number}" for number in (1, 2, 3))).exit_code == 0
    result = cli("unpack", str(tmp_path / "desk/vpn-2.bundle"), str(tmp_path / "node"))
    assert result.exit_code == 0 and "is unpacked" in result.output and "the node id vpn-2" in result.output


def test_a_directory_may_be_named_through_its_parent(desk, host, tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    assert str(tmp_path / "node/cluster.conf") in unpack(desk.bundle(), "../node", host.machine).next_steps
