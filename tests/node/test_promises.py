"""While a promise runs, no other node acts for the session, whichever way the session leaves its owner."""

import asyncio
from types import SimpleNamespace

import pytest

from raftstore import Binding, InvalidArgument, RaftstoreError, Reason, Unavailable, local_cluster
from raftstore.node.serving.promises import Promises
from raftstore.protocol import ops
from raftstore.session_ops import PROMISE_MAX_MS
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import PATIENCE_S, POLL_S
from tests.support.node_parts import REQUESTS, ReplicaRig

HERE = Binding("t1", "udp", "192.0.2.1:1000")
THERE = Binding("t2", "udp", "192.0.2.2:2000")
MS = 1_000_000


async def migrate(owner, other, session):
    await owner.migrate("alice", expected_version=session.state_version, to=other.node_id)


async def hand_over(owner, other, session):
    """The other node's `attach` requests it."""


async def terminate(owner, other, session):
    await owner.terminate("alice", expected_version=session.state_version)


async def terminate_for_an_operator(owner, other, session):
    await owner.asked_by("bob").terminate("alice", expected_version=session.state_version, operator=True)


async def detach_and_migrate(owner, other, session):
    await migrate(owner, other, await owner.detach("alice", expected_version=session.state_version))


async def drain(owner, other, session):
    await owner.drain()


async def stop(owner, other, session):
    await owner.stop()


async def first_moment_at(node):
    """Keep requesting the session. Returns a time just after the node started to act for it."""
    async with asyncio.timeout(PATIENCE_S):
        nonce = 0
        while not node.owns("alice"):
            nonce += 1
            try:
                await node.attach("alice", binding=THERE, nonce=nonce, create=True)
            except RaftstoreError:
                await asyncio.sleep(POLL_S)
    return SystemClock.now_ns()


async def promised_until_ns(node, for_ms=PROMISE_MAX_MS):
    """Do what the guide tells a program to do."""
    asked_ns = SystemClock.now_ns()
    answer = await node.promise("alice", for_ms=for_ms)
    assert answer["owns"] and answer["valid_ms"] <= for_ms
    return asked_ns + answer["valid_ms"] * MS


@pytest.mark.parametrize(
    "leave", [migrate, hand_over, terminate, terminate_for_an_operator, detach_and_migrate, drain, stop]
)
async def test_no_other_node_acts_while_a_promise_runs(leave):
    async with local_cluster(3) as nodes:
        owner, other = nodes["vpn-1"], nodes["vpn-2"]
        session = await owner.attach("alice", binding=HERE, create=True)
        until_ns = await promised_until_ns(owner)
        await promised_until_ns(owner, for_ms=1)  # A shorter promise does not replace the longer one.
        await leave(owner, other, session)
        assert await first_moment_at(other) >= until_ns


async def test_a_program_that_keeps_asking_cannot_keep_the_session():
    async with local_cluster(3) as nodes:
        owner, other = nodes["vpn-1"], nodes["vpn-2"]
        session = await owner.attach("alice", binding=HERE, create=True)
        until_ns = await promised_until_ns(owner)
        moving = asyncio.ensure_future(migrate(owner, other, session))
        while not moving.done():
            asked_ns = SystemClock.now_ns()
            answer = await owner.promise("alice", for_ms=PROMISE_MAX_MS)
            until_ns = max(until_ns, asked_ns + answer["valid_ms"] * MS if answer["owns"] else 0)
            await asyncio.sleep(POLL_S)
        await moving
        assert await first_moment_at(other) >= until_ns


async def test_a_promise_that_comes_between_the_check_and_the_proposal_is_kept(monkeypatch):
    """A program without `on_release` proposes directly, after a check from its own thread."""
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        session = await node.attach("alice", binding=HERE, create=True)
        runtime = node._runtime
        monkeypatch.setitem(runtime.promises._until_ns, "alice", SystemClock.now_ns() + int(PATIENCE_S * 1e9))
        request = runtime.requests.make(ops.terminate, ("alice", session.state_version, "LOGOUT", False))
        with pytest.raises(Unavailable) as refusal:
            await node._propose(runtime, request)
        monkeypatch.undo()
        assert refusal.value.reason is Reason.NOT_RELEASED
        assert node.owns("alice")


async def test_nothing_is_promised_beyond_what_the_node_has():
    async with local_cluster(1, timing={"lease_ttl_ms": 3_000, "max_clock_drift_ppm": 50_000}) as nodes:
        node = nodes["vpn-1"]
        epoch = (await node.attach("alice", binding=HERE, create=True)).epoch
        assert await node.promise("bob") == {"owns": False, "epoch": None, "valid_ms": 0}
        assert await node.promise("alice", epoch + 1) == {"owns": False, "epoch": epoch, "valid_ms": 0}
        assert await node.promise("alice", epoch, for_ms=0) == {"owns": True, "epoch": epoch, "valid_ms": 0}
        assert not node._runtime.promises._until_ns
        assert 0 < (await node.promise("alice", for_ms=200))["valid_ms"] <= 190  # minus the drift

        await node.create("brief", binding=HERE, ttl_ms=300)
        assert (await node.promise("brief", for_ms=PROMISE_MAX_MS))["valid_ms"] <= 300
        with pytest.raises(InvalidArgument, match="for_ms"):
            await node.promise("alice", for_ms=PROMISE_MAX_MS + 1)
    assert await node.promise("alice") == {"owns": False, "epoch": None, "valid_ms": 0}


async def test_the_last_promises_of_a_node_that_is_cut_off_end_with_its_lease():
    async with local_cluster(3) as nodes:
        owner = nodes["vpn-1"]
        await owner.attach("alice", binding=HERE, create=True)
        owner.isolate(["vpn-2", "vpn-3"])
        taken = asyncio.ensure_future(first_moment_at(nodes["vpn-2"]))
        until_ns = 0
        while owner.owns("alice"):
            asked_ns = SystemClock.now_ns()
            answer = await owner.promise("alice", for_ms=PROMISE_MAX_MS)
            until_ns = max(until_ns, asked_ns + answer["valid_ms"] * MS)
            await asyncio.sleep(POLL_S)
        assert await taken >= until_ns > 0
        owner.isolate([])


@pytest.mark.parametrize("leave", [migrate, terminate, terminate_for_an_operator])
async def test_an_old_version_is_refused_as_such_while_a_promise_runs(leave, monkeypatch):
    """A caller that got "try again" would retry for as long as a program keeps asking."""
    async with local_cluster(3) as nodes:
        owner, other = nodes["vpn-1"], nodes["vpn-2"]
        old = await owner.attach("alice", binding=HERE, create=True)
        await owner.renew("alice", expected_version=old.state_version)
        with monkeypatch.context() as patch, pytest.raises(RaftstoreError) as refusal:
            patch.setitem(owner._runtime.promises._until_ns, "alice", SystemClock.now_ns() + int(PATIENCE_S * 1e9))
            await leave(owner, other, old)
        assert refusal.value.reason is Reason.VERSION_MISMATCH
        assert owner.owns("alice")


async def promises_on_virtual_time(**for_ms):
    """Return a replica with a clock that the test moves, and its promises for these sessions, made in this order."""
    rig = ReplicaRig()
    core = SimpleNamespace(replica=rig.replica)
    node = SimpleNamespace(is_open=True, clock=rig.clock, owned=rig.owned, machine=rig.replica.machine, core=core)
    promises = Promises(node)
    for session_id, ms in for_ms.items():
        rig.do(REQUESTS.create(session_id, HERE, None, None, None))
        assert (await promises.make(session_id, None, ms))["valid_ms"] > 0
    return rig, promises


async def test_a_promise_outlasts_later_ones_for_other_sessions():
    rig, promises = await promises_on_virtual_time(alice=20, bob=10)
    ending = REQUESTS.terminate("alice", 1, "LOGOUT", None)
    rig.clock.pass_ms(19)
    await promises.make("bob", None, 10)
    assert promises.would_break(ending)
    rig.clock.pass_ms(1)
    assert not promises.would_break(ending)


async def test_a_node_that_leaves_waits_for_the_longest_of_its_promises():
    rig, promises = await promises_on_virtual_time(alice=10, bob=20, carol=10)
    rig.clock.pass_ms(19)
    waiting = asyncio.create_task(promises.wait_for_all())
    await asyncio.sleep(0)
    assert not waiting.done()
    rig.clock.pass_ms(1)
    await waiting
