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
from raftstore.manage.verdict import verdict
from raftstore.store.storage.identity import read_identity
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


def test_a_port_counts_as_a_node_only_after_a_handshake(running, tmp_path, monkeypatch):
    """vpn-2 runs, then becomes a silent port, as behind a proxy. The user has no name, and the data is linked."""
    monkeypatch.setattr(recovery, "HANDSHAKE_TIMEOUT_S", 30.0)

    async def recover_while_it_runs():
        async with running() as site:
            await manage.save_backup(site.cluster, tmp_path / "backup")
            await site.stop("vpn-1", "vpn-3")
            config = site.config_of("vpn-1")
            with pytest.raises(RaftstoreError, match=r"still answer: vpn-2\."):
                await asyncio.to_thread(manage.recover_cluster, config, "vpn-1", confirm=CONFIRMATION)

    asyncio.run(recover_while_it_runs())
    config = ClusterConfig.load(tmp_path / "vpn-1/cluster.conf")
    link, real = config.node("vpn-1").data_dir, tmp_path / "disk/vpn-1"
    real.parent.mkdir()
    link.rename(real)
    link.symlink_to(real)
    monkeypatch.setattr(recovery, "HANDSHAKE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(os, "getuid", lambda: NAMELESS_UID)
    monkeypatch.setattr(os, "geteuid", lambda: NAMELESS_UID)
    for variable in ("LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(variable, raising=False)
    said = []
    with socket.create_server(config.node("vpn-2").peer):
        recovered = manage.recover_cluster(config, "vpn-1", confirm=CONFIRMATION, progress=said.append)
        assert any("accepts connections for vpn-2" in line for line in said)
        assert link.is_symlink() and recovered.old_data_dir.parent == real.parent and (real / "audit").is_dir()
        shutil.rmtree(real)
        for words in ({}, {"confirm": "yes"}):
            with pytest.raises(RaftstoreError, match=CONFIRMATION):
                manage.restore_cluster(config, "vpn-1", tmp_path / "backup", **words)
        assert not real.exists()
        manage.restore_cluster(config, "vpn-1", tmp_path / "backup", confirm=CONFIRMATION)
    assert link.is_symlink() and read_identity(OsDisk(), str(real)).node_id == "vpn-1"
