"""What one poll of the data path may conclude. The gateway's loops do not run, so each test drives the steps."""

import asyncio
import contextlib

import pytest

from raftstore import local_cluster
from raftstore.gate import FOR_GOOD
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.testing.waiting import until
from tests.support.data_path import DataPath, FakeGate, GivenLease, change, end


@contextlib.asynccontextmanager
async def restarted(size=1, *, has_gate=True):
    """Yield a gateway that has yet to find alice in its data path, its lease, and the last node of the cluster."""
    async with local_cluster(size) as nodes:
        node, *_ = nodes.values()
        await change(node, {"client/alice": b"key"})
        await node.create("alice", binding=NOWHERE)
        path = DataPath(node, [], has_gate=has_gate)
        path.kernel["alice"] = None
        path.wall.version = node.table().version
        await path.start()
        path.engine.loops.cancel()
        lease = path.engine.node = GivenLease(node)
        try:
            yield path, lease, nodes[f"vpn-{size}"]
        finally:
            path.may_carry.set()
            path.may_release.set()
            await path.stop()


async def run_round(path):
    """Run one iteration of the gateway's loops, except for the poll."""
    await path.engine.reconciler.compare_data_path()
    await path.engine.health._publish_report()
    await path.engine.reconciler.reconcile_all()


async def follows_a_renewal(path, lease):
    """Renew the lease, run a poll, and return whether the gate is open until the new expiry."""
    lease.renew()
    await path.engine.check_gate()
    return path.wall.deadline_ns == lease.lease_until_ns


@contextlib.asynccontextmanager
async def serving_alice(size=1):
    """Like `restarted`, but the gate is open and a poll has found nothing wrong. All releases hang."""
    async with restarted(size) as (path, lease, other):
        await run_round(path)
        for _ in range(2):  # The first poll after startup takes no shortcut.
            assert await follows_a_renewal(path, lease)
        path.may_release.clear()
        yield path, lease, other


async def assert_alice_holds_the_gate_back(path, lease):
    """Check that the deadline stands still while alice is in the data path, and advances once she has left."""
    deadline_ns = path.wall.deadline_ns
    for _ in range(3):
        await follows_a_renewal(path, lease)
        assert path.wall.deadline_ns == deadline_ns
    path.may_carry.clear()  # She could be set up again immediately.
    path.may_release.set()
    await until(lambda: "alice" not in path.kernel)
    assert await follows_a_renewal(path, lease)


async def test_the_gate_stays_closed_until_the_data_path_has_been_polled():
    """The previous process may have left clients behind that other gateways now serve."""
    async with restarted() as (path, lease, _):
        await path.engine.check_gate()
        assert path.wall.deadline_ns == 0
        await run_round(path)
        assert await follows_a_renewal(path, lease)


@pytest.mark.parametrize(
    "changes", [{"client/alice": None, "client/alicia": b"key"}, {"client/alice": b"new key"}], ids=["name", "key"]
)
async def test_a_client_whose_entry_has_changed_holds_the_gate_back(changes):
    """The node still owns the session, but another gateway may serve the same key once the current lease expires."""
    async with serving_alice() as (path, lease, _):
        await change(path.node, changes)
        assert path.node.owns("alice")
        await assert_alice_holds_the_gate_back(path, lease)


async def test_a_client_whose_session_another_node_has_ended_holds_the_gate_back():
    """Its entry is unchanged."""
    async with serving_alice(3) as (path, lease, other):
        await end(other, "alice")
        await until(lambda: not path.node.owns("alice"))
        await assert_alice_holds_the_gate_back(path, lease)


async def test_a_client_that_others_have_served_meanwhile_holds_the_gate_back():
    """The node owns the session and the table has not changed, but the client must be set up again."""
    async with serving_alice() as (path, lease, _):
        path.engine.installed.note_takeover(await path.node.get("alice"), silent_ns=0)
        await assert_alice_holds_the_gate_back(path, lease)


async def test_a_lease_that_is_renewed_during_a_poll_waits_for_the_next_poll():
    """This poll has not seen the log entries that precede the renewal."""
    async with serving_alice() as (path, lease, _):
        checked_ns = lease.renew()

        def table():
            read = path.node.table()
            lease.renew()
            return read

        lease.table = table
        await path.engine.check_gate()
        assert path.wall.deadline_ns == checked_ns < lease.lease_until_ns


async def test_an_old_gate_stays_closed_while_the_node_has_no_lease():
    """Without a lease, the node may not know yet that others have taken over its clients."""
    async with restarted(has_gate=False) as (path, lease, _):
        old = path.old_gate = FakeGate()
        await run_round(path)
        await until(lambda: not path.kernel and path.engine.health.is_reported())
        lease.lease_until_ns = 0
        await path.engine.check_gate()
        assert old.deadline_ns == 0
        lease.renew()
        await path.engine.check_gate()
        assert old.deadline_ns == FOR_GOOD


# --- which clients count as installed ---------------------------------------------------------------------------------


async def test_a_release_waits_until_the_data_path_has_been_polled():
    """Otherwise the session could move while the client of an earlier process is still served here."""
    async with restarted() as (path, _, _):
        release = asyncio.create_task(path.engine.installed.release("alice"))
        await asyncio.sleep(0)
        await path.engine.installed.poll({"alice": b"key"})
        await release
        assert not path.kernel


async def test_a_client_whose_release_has_failed_holds_the_gate_back():
    async def fail(session_id):
        raise OSError("the device is busy")

    async with serving_alice() as (path, lease, _):
        path.release = fail
        await change(path.node, {"client/alice": None})
        await until(lambda: "alice" in path.engine.loops.last_errors)
        del path.release
        await assert_alice_holds_the_gate_back(path, lease)


async def test_a_client_is_not_installed_if_its_session_has_left_while_it_waited_for_the_lock():
    async with serving_alice() as (path, _, _):
        path.may_release.set()
        session = await path.node.get("alice")
        async with path.engine.sessions.lock("alice"):
            install = asyncio.create_task(path.engine.installed.install(session, b"key"))
            await asyncio.sleep(0)
            ending = asyncio.create_task(end(path.node, "alice"))
            await until(lambda: not path.node.owns("alice"))
        await install
        assert path.places == []
        await ending


async def test_a_client_added_during_a_poll_is_released_although_the_result_lacks_it():
    async with serving_alice() as (path, _, _):
        installed = path.engine.installed
        path.may_release.set()
        await installed.release("alice")

        async def endpoints():
            found = dict(path.kernel)
            await installed.install(await path.node.get("alice"), b"key")
            return found

        path.endpoints = endpoints
        await installed.poll({})
        del path.endpoints
        assert "alice" in path.kernel
        await installed.release("alice")
        assert not path.kernel
