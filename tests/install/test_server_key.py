"""`install` keeps the gateways' key that it replaces, and refuses a key that the clients do not expect."""

import asyncio
import stat

import pytest

from raftstore import ClusterConfig, Node, manage
from raftstore.install import InstallError
from raftstore.testing.waiting import until
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key, read_key
from tests.install.scratch_machine import Desk

pytestmark = pytest.mark.slow


@pytest.fixture
def desk(tmp_path):
    return Desk(tmp_path / "desk", wireguard={"address": "192.0.2.5", "clients": ["10.8.0.0/24"]})


def bundle_with(desk, key):
    (desk.directory / "server.key").write_text(key)
    return desk.bundle()


def test_each_replaced_key_is_kept_and_only_root_may_read_it(desk, host):
    keys = [new_key() for _ in range(3)]
    for key in keys:
        host.install(bundle_with(desk, key))
    kept = list(host.etc.glob("server.key.former-*"))
    assert read_key(host.etc / "server.key") == keys[2] and set(map(read_key, kept)) == set(keys[:2])
    assert {stat.S_IMODE(path.stat().st_mode) for path in kept} == {0o600}


async def test_a_stale_key_in_a_new_bundle_is_refused(desk, host):
    stale, live, following = (new_key() for _ in range(3))
    host.install(bundle_with(desk, live))

    async def let_client_expect(key):
        entry = ClientEntry(public_key(new_key()), ("10.8.0.2",), public_key(key))
        async with manage.Cluster(desk.path, timeout_s=60).connect() as client:
            await client.change_table((await client.read_table()).version, {CLIENTS + "alice": entry.pack()})

    config = ClusterConfig.load(desk.path)
    nodes = [Node(config, node_id) for node_id in config.node_ids]
    try:
        for node in nodes:
            await node.start(wait_ms=None)
        await nodes[0].bootstrap()
        await until(lambda: all(node.status()["ready"] for node in nodes), "all nodes serve")
        await let_client_expect(live)
        before = host.everything()
        with pytest.raises(InstallError, match="no client expects"):
            await asyncio.to_thread(host.install, bundle_with(desk, stale))
        assert host.everything() == before
        await let_client_expect(following)
        await asyncio.to_thread(host.install, bundle_with(desk, following))
        assert read_key(host.etc / "server.key") == following
        await asyncio.to_thread(host.install, bundle_with(desk, stale), allow_older=True)
        assert read_key(host.etc / "server.key") == stale
    finally:
        for node in nodes:
            await node.stop()
