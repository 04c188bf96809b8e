"""What one poll of a `Hook` may conclude. Its loops do not run, so each test drives the steps."""

import asyncio
import contextlib

import pytest

from raftstore.node.gateway_api import LEASE_LAPSED
from raftstore.testing.waiting import until
from tests.hook.rig import PHONE, gateways
from tests.support.data_path import GivenLease, end

pytestmark = pytest.mark.usefixtures("without_tls")


@contextlib.asynccontextmanager
async def one_gateway(directory):
    """Yield a cluster's only gateway and its lease, once its gate is open until that lease expires."""
    async with gateways(directory, 1, timing={}) as (vpn,):
        vpn.hook._loops.cancel()
        lease = vpn.hook.node = GivenLease(vpn.node)
        assert await follows_a_renewal(vpn, lease)
        yield vpn, lease


async def follows_a_renewal(vpn, lease):
    """Renew the lease, run a poll, and return whether the gate is open until the new expiry."""
    lease.renew()
    await vpn.hook._guard()
    return vpn.wall.deadline_ns == lease.lease_until_ns


def post_loss(node, epoch, reason):
    """Make the node post a notification that it no longer acts for alice. It is still pending when this returns."""
    node._call(lambda runtime: runtime.dispatcher.fenced([("alice", epoch)], reason))


async def test_a_lease_that_is_renewed_during_a_poll_waits_for_the_next_poll(tmp_path):
    """This poll has not seen the log entries that precede the renewal."""
    async with one_gateway(tmp_path) as (vpn, lease):
        checked_ns = lease.renew()
        asyncio.get_running_loop().call_soon(lease.renew)
        await vpn.hook._guard()
        assert vpn.wall.deadline_ns == checked_ns < lease.lease_until_ns


async def test_a_loss_whose_notification_is_still_pending_holds_the_gate_back(tmp_path):
    async with one_gateway(tmp_path) as (vpn, lease):
        post_loss(vpn.node, 1, "TERMINATED")
        assert not await follows_a_renewal(vpn, lease)
        await until(lambda: follows_a_renewal(vpn, lease))
        assert vpn.calls() == ["reset", "release alice"]


@pytest.mark.parametrize("is_same_epoch", [True, False])
async def test_a_client_stays_through_an_outage_only_if_its_session_has_the_same_epoch(tmp_path, is_same_epoch):
    """With a different epoch, another node may have served the client in between."""
    async with one_gateway(tmp_path) as (vpn, lease):
        node = vpn.node
        former = await node.create("alice", binding=PHONE)
        await end(node, "alice")
        present = await node.attach("alice", binding=PHONE, create=True)
        node._call(lambda runtime: runtime.owned.fence())
        post_loss(node, (present if is_same_epoch else former).epoch, LEASE_LAPSED)
        assert await follows_a_renewal(vpn, lease) is is_same_epoch
