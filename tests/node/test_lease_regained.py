"""After an outage no session stays bound but unserved, unless `status` and `explain` report it."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftstore import Binding, RaftstoreError, SessionState, local_cluster
from raftstore.manage.status.causes import Condition
from raftstore.manage.status.remarks import remarks
from raftstore.manage.status.verdict import verdict
from raftstore.node.serving.application import Application, CallbackApplication
from raftstore.node.serving.departures import Departures
from raftstore.node.serving.lease_regained import LeaseRegained
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.support.node_parts import INCARNATION, ME, REQUESTS, ReplicaRig

HOME = Binding("t1", "udp", "198.51.100.7:51820")
SHORT_LEASE = {"lease_ttl_ms": 1_500}
PATIENCE_MS = 20_000

pytestmark = pytest.mark.usefixtures("without_tls")


def a_follower(nodes):
    return next(node for node in nodes.values() if node.status()["role"] == "follower")


@asynccontextmanager
async def outage(node, nodes):
    """The block runs while the others know that the lease of this node has ended."""
    node.isolate(set(nodes))
    other = next(other for other in nodes.values() if other is not node)
    await until(lambda: other._runtime.takeovers.is_gone(node.node_id))
    yield other
    node.isolate(set())
    await node.wait_ready(PATIENCE_MS)


async def test_the_sessions_that_are_still_here_come_back_and_no_others():
    async with local_cluster(3, timing=SHORT_LEASE) as nodes:
        node = a_follower(nodes)
        named = {}
        node.on_assigned(lambda session: named.update({session.session_id: (session, node.owns("stays"))}))
        for name in ("taken", "ended", "detached", "stays"):
            stays = await node.create(name, binding=HOME)
        await node.detach("detached", expected_version=1)
        async with outage(node, nodes) as other:
            assert "has no lease" in other.explain("stays")["unserved"]
            assert "has no lease" in node.explain("stays")["unserved"]
            await other.failover("taken", expected_version=1, binding=HOME)
            await other.terminate("ended", expected_version=1, operator=True)
            named.clear()
        await until(lambda: named)
        assert named == {"stays": (stays, True)}
        assert [node.owns(name) for name in ("taken", "ended", "detached")] == [False] * 3
        assert node.status()["sessions_unserved"] == 0 and node.explain("stays")["unserved"] is None


@pytest.mark.plain
async def test_a_session_that_is_bound_just_before_the_lease_returns_is_reported():
    """`owns` was false when its caller got the answer, so the program has not begun to serve it."""
    async with local_cluster(3, timing=SHORT_LEASE) as nodes:
        node = a_follower(nodes)
        core, named = node._runtime.core, []
        node.on_assigned(named.append)
        session = await node.create("s", binding=HOME)
        extend = core.lease._extend

        def bind_first(until_ns):
            if until_ns > core.clock.now_ns():
                del core.lease._extend
                core.replica.confirm(core.replica.machine.sessions["s"])
            extend(until_ns)

        async with outage(node, nodes):
            core.lease._extend = bind_first
        await until(lambda: named, "the session is reported")
        assert named == [session] and node.owns("s")


async def test_a_session_that_waits_to_be_resumed_is_reported_again():
    """The program could not resume it when it arrived."""
    async with local_cluster(3, timing=SHORT_LEASE, sessions={"freeze_timeout_ms": 60_000}) as nodes:
        node = a_follower(nodes)
        named = []
        node.on_assigned(named.append)
        sender = next(other for other in nodes.values() if other is not node)
        await sender.create("s", binding=HOME)
        moved = await sender.migrate("s", expected_version=1, to=node.node_id)
        await until(lambda: named)
        async with outage(node, nodes):
            named.clear()
        await until(lambda: named)
        assert named[0] == moved and moved.state is SessionState.FROZEN and not node.owns("s")


async def test_a_session_whose_move_the_outage_has_cut_short_comes_back():
    """The program has released it, and the freeze never reaches the log."""
    async with local_cluster(3, timing=SHORT_LEASE) as nodes:
        node = a_follower(nodes)
        named = []
        node.on_assigned(named.append)
        node.on_release(lambda session: node.isolate(set(nodes)))
        session = await node.create("s", binding=HOME)
        to = next(name for name in nodes if name != node.node_id)
        move = asyncio.create_task(node.migrate("s", expected_version=1, to=to, timeout_ms=200))
        with pytest.raises(RaftstoreError):
            await move
        async with outage(node, nodes):
            named.clear()
        await until(lambda: named)
        assert named[-1] == session and node.owns("s")
        node._runtime.dispatcher.on_release.clear()


async def test_a_late_binding_does_not_come_back_while_the_program_decides_about_it():
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        runtime = node._runtime
        named, asked = [], asyncio.Event()
        node.on_assigned(lambda session: named.append(session.session_id))
        node.on_late_commit(lambda op_id, session: (asked.set(), asyncio.Event().wait())[1])
        await node.create("late", binding=HOME)
        await node.create("stays", binding=HOME)

        def bind_late(runtime):
            runtime.owned.revoke("late")
            runtime.committed_late(1, runtime.machine.sessions["late"])

        node._call(bind_late)
        await asked.wait()
        runtime._stalled(1_000)
        await until(lambda: named)
        assert named == ["stays"] and node.owns("stays") and not node.owns("late")


async def test_without_a_listening_program_the_operator_is_warned():
    async with local_cluster(3, timing=SHORT_LEASE) as nodes:
        node = a_follower(nodes)
        await node.create("s", binding=HOME)

        def views():
            return {name: one.status() for name, one in nodes.items()}

        async with outage(node, nodes):
            pass
        await until(lambda: "is not serving 1 session still bound to it" in verdict(views()).sentence)
        assert verdict(views()).condition is Condition.DEGRADED and not node.owns("s")
        assert not any("bound to it" in remark for remark in remarks(views()))  # The verdict has already reported it.
        assert "has to attach again" in node.explain("s")["unserved"]
        await node.attach("s", binding=HOME, create=True)
        await until(lambda: verdict(views()).condition is Condition.OK)


def runtime_with_a_session(incarnation=INCARNATION):
    """Return a stand-in for a runtime, its `LeaseRegained`, and the sessions that are reported to its program."""
    rig = ReplicaRig()
    rig.do(REQUESTS.create("s", HOME, None, None, None))
    named = []
    lease = SimpleNamespace(may_act=True)
    raft = SimpleNamespace(has_quorum=True, snapshots_installed=0)
    parts = {"owned": rig.owned, "replica": rig.replica, "cluster_clock": rig.cluster_clock}
    runtime = SimpleNamespace(
        node_id=ME,
        incarnation=incarnation,
        owned=rig.owned,
        machine=rig.replica.machine,
        core=SimpleNamespace(lease=lease, raft=raft, is_stopping=False, **parts),
    )
    application = CallbackApplication(
        runtime, SimpleNamespace(clock=SystemClock(), on_assigned=True, assigned=named.extend)
    )
    application.handles = Application()
    return runtime, LeaseRegained(runtime, application, Departures(runtime), named.append), named


def comes_back(*, incarnation=INCARNATION, keeps_lease=True):
    """Restore a lease in virtual time, and return whether the node acts for its session again and reports that."""
    runtime, lease_regained, named = runtime_with_a_session(incarnation)

    async def main():
        lease_regained.tick()
        runtime.owned.fence()
        lease_regained.tick()
        runtime.core.lease.may_act = keeps_lease
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(main())
    assert bool(named) == ("s" in runtime.owned)
    return bool(named)


def test_a_session_comes_back_only_to_the_process_that_has_bound_it():
    """An older process of the same node may act for it until its own lease has ended."""
    assert comes_back()
    assert not comes_back(incarnation=INCARNATION + 1)


def test_nothing_comes_back_when_the_lease_is_lost_again_before_the_sessions_are_reported():
    """The program would set its data path up for a client whom another node may take over at any moment."""
    assert not comes_back(keeps_lease=False)


@pytest.mark.parametrize("obstacle", ["release", "no quorum"])
async def test_a_decision_that_is_not_possible_yet_is_made_later(obstacle):
    runtime, lease_regained, named = runtime_with_a_session()
    runtime.owned.fence()
    runtime.core.raft.has_quorum = obstacle != "no quorum"
    if obstacle == "release":
        runtime.owned.begin_release("s")
    lease_regained.reconsider(runtime.machine.sessions["s"])
    assert not named and "s" not in runtime.owned

    runtime.core.raft.has_quorum = True
    if obstacle == "release":
        runtime.core.replica.end_giving_up("s")
    await until(lambda: named)
    assert "s" in runtime.owned


async def test_only_unwanted_losses_count_as_fenced():
    """The counter triggers an alert."""
    async with local_cluster(3, timing=SHORT_LEASE) as nodes:
        node = a_follower(nodes)
        other = next(other for other in nodes.values() if other is not node)
        reasons = []
        node.on_fenced(lambda session_id, epoch, reason: reasons.append(reason))
        for name in ("removed", "lost"):
            await node.create(name, binding=HOME)
        await other.terminate("removed", expected_version=1, reason="REMOVED", operator=True)
        await until(lambda: reasons == ["REMOVED"])
        before = node.status()
        assert "fenced_sessions" not in before["counters"] and before["last_fenced_ms"] is None
        async with outage(node, nodes):
            await until(lambda: node.status()["counters"].get("fenced_sessions") == 1)
            assert await until(lambda: node.status()["last_fenced_ms"]) >= before["wall_ms"]


async def test_a_session_whose_renewal_is_applied_after_its_ttl_comes_back():
    async with local_cluster(1) as nodes:
        node, heard = nodes["vpn-1"], []
        node.on_fenced(lambda session_id, epoch, reason: heard.append(reason))
        node.on_assigned(lambda session: heard.append(node.owns("s")))
        await node.create("s", binding=HOME)
        node._call(lambda runtime: runtime.owned.grant("s", 1, runtime.clock.now_ns()))  # It has just expired here.
        await node.renew("s", expected_version=1)
        await until(lambda: len(heard) == 2)
        assert heard == ["TTL_EXPIRED", True]
