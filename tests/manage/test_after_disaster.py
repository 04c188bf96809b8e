"""What `status`, `snapshot save --local`, `recover` and `snapshot restore` do for real nodes without a majority."""

import asyncio
import os
import shutil
import socket

import pytest

from raftstore import ClusterConfig, manage
from raftstore.errors import RaftstoreError
from raftstore.manage.backup import recovery
from raftstore.manage.backup.recovery import CONFIRMATION
from raftstore.manage.status.verdict import verdict
from raftstore.storage.identity import read_identity
from raftstore.system.disk import OsDisk
from raftstore.testing.waiting import until

pytestmark = pytest.mark.slow

NAMELESS_UID = 1_000_680_000


async def test_status_names_the_directories_that_have_no_seat(running):
    """Two nodes got their seats for directories under a mount point, and now run on their volumes again."""
    async with running() as site:
        directories = {name: site.config_of(name).node(name).data_dir for name in ("vpn-2", "vpn-3")}
        for name, directory in directories.items():
            await site.stop(name)
            directory.rename(directory.with_name("volume"))
            await site.start(name)
            await site.seated()
            await until(lambda name=name: site.nodes[name].status()["role"] != "learner", f"{name} has its seat")
        await site.stop(*site.nodes)
        for directory in directories.values():
            shutil.rmtree(directory)
            directory.with_name("volume").rename(directory)
        for name in ("vpn-1", "vpn-2", "vpn-3"):
            await site.start(name)
        await until(lambda: all(peer["connected"] for peer in site.nodes["vpn-1"].status()["peers"]), "links")
        said = str(verdict(await site.cluster.ask_all()))
        assert f"have no seat: {directories['vpn-2']} of vpn-2, {directories['vpn-3']} of vpn-3." in said
        assert "network" not in said


async def test_a_node_that_completes_a_handshake_prevents_a_recovery(running, monkeypatch):
    monkeypatch.setattr(recovery, "HANDSHAKE_TIMEOUT_S", 30.0)
    async with running() as site:
        await site.stop("vpn-1", "vpn-3")
        with pytest.raises(RaftstoreError, match=r"still answer: vpn-2\."):
            await asyncio.to_thread(
                manage.recover_cluster, site.config_of("vpn-1"), "vpn-1", confirm=CONFIRMATION, end_sessions=False
            )


@pytest.fixture
def stopped(running, tmp_path):
    """The configuration of vpn-1, in a cluster that has saved the file `backup` and then stopped."""

    async def run():
        async with running() as site:
            await manage.save_backup(site.cluster, tmp_path / "backup")

    asyncio.run(run())
    return ClusterConfig.load(tmp_path / "vpn-1/cluster.conf")


@pytest.fixture(params=["recover", "restore"])
def start_over(request, stopped, tmp_path):
    """A function that makes vpn-1 the first node of a new cluster, from its own data or from the backup."""

    def recover(**options):
        manage.recover_cluster(stopped, "vpn-1", confirm=CONFIRMATION, end_sessions=False, **options)

    def restore(**options):
        shutil.rmtree(stopped.node("vpn-1").data_dir.resolve())
        manage.restore_cluster(
            stopped, "vpn-1", tmp_path / "backup", confirm=CONFIRMATION, end_sessions=False, **options
        )

    return {"recover": recover, "restore": restore}[request.param]


def test_a_silent_port_as_behind_a_proxy_does_not_count_as_a_node(stopped, start_over, monkeypatch):
    monkeypatch.setattr(recovery, "HANDSHAKE_TIMEOUT_S", 0.1)
    said = []
    with socket.create_server(stopped.node("vpn-2").peer):
        start_over(progress=said.append)
    assert any("accepts connections for vpn-2" in line for line in said)


def test_a_user_without_a_name_can_start_over(stopped, start_over, monkeypatch):
    data = str(stopped.node("vpn-1").data_dir)
    before = read_identity(OsDisk(), data)
    monkeypatch.setattr(os, "getuid", lambda: NAMELESS_UID)
    monkeypatch.setattr(os, "geteuid", lambda: NAMELESS_UID)
    for variable in ("LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(variable, raising=False)
    start_over()
    assert read_identity(OsDisk(), data) not in (None, before)


def test_a_linked_data_directory_stays_on_its_disk(stopped, tmp_path):
    link, real = stopped.node("vpn-1").data_dir, tmp_path / "disk/vpn-1"
    real.parent.mkdir()
    link.rename(real)
    link.symlink_to(real)
    recovered = manage.recover_cluster(stopped, "vpn-1", confirm=CONFIRMATION, end_sessions=False)
    assert link.is_symlink() and recovered.old_data_dir.parent == real.parent and (real / "audit").is_dir()
    shutil.rmtree(real)
    manage.restore_cluster(stopped, "vpn-1", tmp_path / "backup", confirm=CONFIRMATION, end_sessions=False)
    assert link.is_symlink() and read_identity(OsDisk(), str(real)).node_id == "vpn-1"


def test_a_restore_beside_a_silent_port_needs_the_exact_confirmation(stopped, tmp_path, monkeypatch):
    monkeypatch.setattr(recovery, "HANDSHAKE_TIMEOUT_S", 0.1)
    data = stopped.node("vpn-1").data_dir
    shutil.rmtree(data)
    for words in ({}, {"confirm": "yes"}):
        with socket.create_server(stopped.node("vpn-2").peer), pytest.raises(RaftstoreError, match=CONFIRMATION):
            manage.restore_cluster(stopped, "vpn-1", tmp_path / "backup", end_sessions=False, **words)
    assert not data.exists()
