"""A majority of real nodes starts from old copies of its disks."""

import asyncio
import shutil

import pytest

from raftstore import manage
from raftstore.core.leader import ENTRIES_IN_FLIGHT_MAX
from raftstore.errors import StorageError
from raftstore.manage.backup.recovery import CONFIRMATION
from raftstore.manage.backup.saving import stopped_node
from raftstore.manage.status.causes import Condition
from raftstore.manage.status.verdict import verdict
from raftstore.testing.waiting import until

pytestmark = pytest.mark.slow

OLD = ("vpn-1", "vpn-2")


def data_of(site, node_id):
    return site.config_of(node_id).node(node_id).data_dir


def is_told(site):
    return any(peer["keeps_commits"] for name in OLD for peer in site.nodes[name].status()["peers"])


async def forget_a_session(site):
    """Let vpn-3 meet a majority that has never heard of the session "newcomer"."""
    await site.stop(*site.nodes)
    for name in OLD:
        shutil.copytree(data_of(site, name), site.root / f"{name}.image")
    for name in (*OLD, "vpn-3"):
        await site.start(name)
    await site.seated()
    for name in ("newcomer", *(f"later-{number}" for number in range(ENTRIES_IN_FLIGHT_MAX))):
        await site.nodes["vpn-3"].create(name)
    await site.stop("vpn-3", *OLD)
    for name in OLD:
        shutil.rmtree(data_of(site, name))
        (site.root / f"{name}.image").rename(data_of(site, name))
    for _ in range(2):  # The second election gives the old copies a term that vpn-3 has never seen.
        await site.stop(*site.nodes)
        for name in OLD:
            await site.start(name)
        await site.serving(*OLD)
    await site.start("vpn-3")
    assert "COMMITS_FORGOTTEN" in str(await site.nodes["vpn-3"].wait_failed())
    await until(lambda: is_told(site), "the leader knows why vpn-3 has stopped")
    await site.stop("vpn-3")


async def test_the_newest_copy_is_kept_for_a_recovery(running):
    async with running() as site:
        await forget_a_session(site)
        found = verdict(await site.cluster.ask_all())
        assert found.condition is Condition.ERROR and "vpn-3 stopped to keep them. `raftstore recover`" in str(found)
        with pytest.raises(StorageError, match=r"COMMITS_FORGOTTEN: .*`raftstore recover`"):
            await site.start("vpn-3")
        del site.nodes["vpn-3"]
        with stopped_node(data_of(site, "vpn-3")) as kept:
            assert "newcomer" in kept.machine.sessions

        await site.stop(*OLD)
        config = site.config_of("vpn-3")
        await asyncio.to_thread(manage.recover_cluster, config, "vpn-3", confirm=CONFIRMATION, end_sessions=False)
        for name in OLD:
            shutil.rmtree(data_of(site, name))
        for name in ("vpn-3", *OLD):
            await site.start(name)
        await site.seated()
        assert (await site.nodes["vpn-1"].get("newcomer")) is not None


async def test_an_operator_may_give_up_the_newest_copy(running):
    async with running() as site:
        await forget_a_session(site)
        shutil.rmtree(data_of(site, "vpn-3"))
        await site.start("vpn-3")
        await site.seated()
        assert "FORGOTTEN" not in str(verdict(await site.cluster.ask_all()))


async def test_the_loss_of_one_entry_is_noticed(running):
    async with running() as site:
        for name in OLD:
            shutil.copytree(data_of(site, name), site.root / f"{name}.image")
        newest = site.nodes["vpn-3"]
        await newest.create("newcomer")
        await until(lambda: newest._runtime.audit.durable_number == newest.audit_end(), "its trail is on disk")
        shutil.copytree(data_of(site, "vpn-3"), site.root / "vpn-3.image")
        await site.stop(*site.nodes)
        for name in (*OLD, "vpn-3"):
            shutil.rmtree(data_of(site, name))
            (site.root / f"{name}.image").rename(data_of(site, name))
        for name in OLD:
            await site.start(name)
        await site.serving(*OLD)
        await site.start("vpn-3")
        await until(lambda: site.nodes["vpn-3"]._runtime.failed, "vpn-3 has stopped")
        assert "COMMITS_FORGOTTEN" in await site.nodes["vpn-3"].wait_failed()
