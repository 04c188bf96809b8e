"""What `install` does for `worker_group`."""

import grp
import os

import pytest

from raftstore.install import RunOptions
from raftstore.install.systemd import unit_text
from tests.install.scratch_machine import Desk

GROUP = grp.getgrgid(os.getegid())


def settings_of(host):
    return {line for line in host.unit().splitlines() if not line.startswith("#")}


@pytest.mark.parametrize("group", [GROUP.gr_name, str(GROUP.gr_gid)])
def test_the_unit_gains_the_group_and_nothing_else(desk, host, group):
    host.install(desk.bundle())
    before = settings_of(host)
    desk.path.write_text(f'worker_group = "{group}"\n{desk.path.read_text()}')
    host.install(desk.bundle())
    assert settings_of(host) ^ before == {f"SupplementaryGroups={GROUP.gr_name}"}


def test_an_unknown_group_is_left_out_because_the_node_would_not_start(tmp_path, host):
    installed = host.install(Desk(tmp_path / "desk", worker_group="no-such-group").bundle())
    assert "SupplementaryGroups" not in host.unit()
    assert any("has no group no-such-group" in note for note in installed.notes)


def test_a_group_whose_name_needs_quotes_is_given_by_its_number(host, monkeypatch):
    """systemd keeps the quotes in SupplementaryGroups, and then finds no such group."""
    monkeypatch.setattr(grp, "getgrnam", lambda name: grp.struct_group((name, "x", 4242, [])))
    unit = unit_text(host.machine, RunOptions(), [], [], "domain users")
    assert b"\nSupplementaryGroups=4242\n" in unit


def test_the_group_can_enter_a_socket_dir_that_install_creates(desk, host):
    sockets = host.root / "run/raftstore"
    desk.path.write_text(f'socket_dir = "{sockets}"\n{desk.path.read_text()}')
    host.install(desk.bundle())
    assert sockets.stat().st_mode & 0o777 == 0o711
