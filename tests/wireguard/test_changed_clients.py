"""Three gateways, each a `raftstore run` in a network namespace, follow a client that is changed or expires."""

import asyncio
import time

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore import RaftstoreError, manage
from raftstore.manage.status.remarks import remarks
from raftstore.manage.wireguard.clients import change_table
from raftstore.system.programs import run
from raftstore.testing.network import Site
from raftstore.testing.waiting import until
from raftstore.wireguard.clients.expiry import expiring, expiry_of
from tests.support.effort import BUSY_TIMING

pytestmark = pytest.mark.real_clock

WAIT_S = 90


async def served(cluster):
    async def arrived():
        found = await manage.list_wireguard_clients(cluster)
        return found if all(each.arrived_at for each in found) else None

    return (await until(arrived, within_s=WAIT_S, poll_s=0.2, forgiven=(RaftstoreError,)))[0]


async def test_a_new_key_reaches_holder_and_standbys_and_a_label_leaves_the_client_where_it_is(monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", WAIT_S)
    async with Site(BUSY_TIMING, mode="floating") as site:
        cluster = manage.Cluster(site.directory / "cluster.conf", timeout_s=WAIT_S)
        first = await manage.add_wireguard_client(cluster, "alice", preshared_key=True)
        before = await served(cluster)
        await manage.set_wireguard_client(cluster, "alice", label="new")
        await manage.add_wireguard_client(cluster, "bob")  # Once he is served, the gateways have seen the label.
        after = await served(cluster)
        assert (after.label, after.epoch, after.arrived_at) == ("new", before.epoch, before.arrived_at)

        second = await manage.set_wireguard_client(cluster, "alice", new_key=True)

        def all_have_only_the_new_key():
            peers = [run("wg", "show", "all", "peers", within=site.enter(name)) for name in site.clients]
            return all(second.public_key in each and first.public_key not in each for each in peers)

        await until(all_have_only_the_new_key, within_s=WAIT_S, poll_s=0.2)
        assert (await served(cluster)).problem is None


async def test_a_client_expires_even_while_the_cluster_is_down_and_the_audit_trail_records_it(monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", WAIT_S)
    async with Site(BUSY_TIMING, mode="floating") as site:
        cluster = manage.Cluster(site.directory / "cluster.conf", timeout_s=WAIT_S)
        guest = await manage.add_wireguard_client(cluster, "alice", expires_at=int(time.time()) + 3_600)
        before = await served(cluster)
        end = int(time.time()) + 4
        await manage.set_wireguard_client(cluster, "alice", expires_at=end)
        site.kill(*site.hosts)
        await asyncio.sleep(end - time.time())
        site.start(*site.hosts)

        def has_ended():
            return any("CLIENT_EXPIRED" in file.read_text() for file in site.directory.rglob("audit-*.jsonl"))

        await until(has_ended, within_s=WAIT_S, poll_s=0.2)
        await site.wait_ready(*site.hosts)
        assert [each.state for each in await manage.list_wireguard_clients(cluster)] == ["expired"]

        def is_nowhere():
            peers = [run("wg", "show", "all", "peers", within=site.enter(name)) for name in site.hosts]
            return guest.public_key not in "".join(peers)

        await until(is_nowhere, within_s=WAIT_S, poll_s=0.2)
        await manage.set_wireguard_client(cluster, "alice", expires_at=0)
        assert (await served(cluster)).epoch > before.epoch


async def test_status_names_a_client_that_expired_early_and_one_command_brings_it_back(monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", WAIT_S)
    async with Site(BUSY_TIMING, mode="floating") as site:
        cluster = manage.Cluster(site.directory / "cluster.conf", timeout_s=WAIT_S)
        await manage.add_wireguard_client(cluster, "alice", expires_at=int(time.time()) + 3_600)
        async with cluster.connect() as client:  # An owner whose clock is ahead does this.
            await change_table(client, lambda entries: expiring(entries, "alice", expiry_of(entries, "alice")))

        async def is_named():
            return any("raftstore wireguard enable alice" in remark for remark in remarks(await cluster.ask_all()))

        await until(is_named, within_s=WAIT_S, poll_s=0.2)
        assert await manage.enable_wireguard_clients_expired_early(cluster) == ["alice"]
        assert (await served(cluster)).problem is None
