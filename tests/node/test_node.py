"""`Node` and `BlockingNode` as an embedding program uses them, in a cluster of one node without TLS."""

import asyncio
import threading
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftstore.client import Client, Unreachable
from raftstore.core.core import Core
from raftstore.core.proposals import Ticket
from raftstore.errors import InvalidArgument, OutcomeUnknown, Rejected, Unavailable
from raftstore.host.dispatch import Dispatcher
from raftstore.local import LocalNode
from raftstore.members import LEVEL_MAX, LEVEL_MIN
from raftstore.node.environment import Environment
from raftstore.node.node import Node
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from raftstore.types import OpId, Reason, Session, SessionState
from tests.node.one_node import PATIENCE_S, DiskThatFails, blocking_node, cancelled_create, config_in
from tests.support.virtual_cluster import BINDING


@pytest.mark.real_clock
async def test_the_life_of_a_session_through_the_api(tmp_path: Path) -> None:
    """Each operation adds one to the version, and `owns` follows the state."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        s = await node.create("s", binding=BINDING, ttl_ms=60_000)
        assert (s.state, s.state_version, s.epoch) == (SessionState.ATTACHED, 1, 1)
        assert node.owns("s", epoch=1) and node.owned_epoch("s") == 1
        s = await node.reattach("s", expected_version=1, binding=BINDING, nonce=2)
        s = await node.renew("s", expected_version=s.state_version, ttl_ms=60_000)
        with pytest.raises(Rejected) as stale:
            await node.reattach("s", expected_version=1, binding=BINDING)
        assert stale.value.reason is Reason.VERSION_MISMATCH
        assert stale.value.session is not None and stale.value.session.state_version == 3
        s = await node.detach("s", expected_version=3)
        assert s.state is SessionState.RECOVERING and not node.owns("s")
        assert await node.get("s") == s == await node.get("s", consistency="local")
        s = await node.terminate("s", expected_version=4)
        assert (s.state, s.state_version) == (SessionState.TERMINATED, 5)
        assert [x.session_id for x in await node.list_sessions(state="TERMINATED")] == ["s"]
        assert node.status()["ready"] and all(ok for _, ok, _ in node.ready() + node.alive())
        assert node.explain("s")["reason"] is Reason.SESSION_TERMINATED
        with pytest.raises(Rejected) as ended:
            await node.create("s")
        assert ended.value.reason is Reason.SESSION_TERMINATED and ended.value.session == s
        s = await node.create("s", binding=BINDING, expected_version=5)
        assert (s.state, s.epoch, s.state_version) == (SessionState.ATTACHED, 2, 6) and node.owns("s", epoch=2)
        with pytest.raises(Rejected) as absent:
            await node.get("nobody")
        assert absent.value.reason is Reason.SESSION_NOT_FOUND


async def test_an_invalid_argument_names_its_field(tmp_path: Path) -> None:
    """InvalidArgument names the field, and nothing is proposed."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        asked = {
            "session_id": lambda: node.create("no spaces"),
            "consistency": lambda: node.get("s", consistency="eventual"),
            "limit": lambda: node.list_sessions(limit=0),
            "state": lambda: node.list_sessions(state="GONE"),
            "to": lambda: node.migrate("s", expected_version=1, to="vpn-9"),
            "timeout_ms": lambda: node.get("s", timeout_ms=0),
        }
        for field, ask in asked.items():
            with pytest.raises(InvalidArgument) as refused:
                await ask()
            assert refused.value.field == field
        with pytest.raises(InvalidArgument):
            await node.transfer_leadership("vpn-9")
        assert await node.list_sessions() == []


@pytest.mark.parametrize("own_thread", [True, False])
async def test_a_binding_whose_caller_was_cancelled_is_detached_again(tmp_path: Path, own_thread: bool) -> None:
    """No caller knows of the binding, so none may act. The node detaches it with the reason LATE_COMMIT."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=own_thread) as node:
        await cancelled_create(node)
        found: list[Session] = []
        async with asyncio.timeout(PATIENCE_S):
            while not found or found[0].state is not SessionState.RECOVERING:
                found = await node.list_sessions()
                assert not node.owns("s")  # By now the node knows that its caller has left.
        assert found[0].reason == "LATE_COMMIT" and found[0].state_version == 2


async def test_a_caller_that_left_before_it_received_the_answer_owns_nothing(tmp_path: Path) -> None:
    """The node had granted the binding with the answer. It revokes it immediately and detaches the session."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=False) as node:
        runtime = node._runtime
        ticket = Ticket(runtime.requests.make(ops.create, ("s", BINDING, None, None)))
        runtime.submit(ticket)
        await until(lambda: ticket.answer is not None)
        assert node.owns("s", 1)
        runtime.caller_left(ticket)
        assert not node.owns("s")
        await until(lambda: runtime.machine.sessions["s"].state == SessionState.RECOVERING)
        assert not {"fenced_sessions", "event:LATE_COMMIT"} & runtime.counters.keys()  # Each would raise an alert.


async def test_a_caller_that_attaches_again_after_a_cancelled_call_learns_that_the_session_is_lost(
    tmp_path: Path,
) -> None:
    """The second call finds the session bound here, just before the node learns that the first caller has left."""
    notifications = []
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=False) as node:
        node.on_fenced(lambda *news: notifications.append(news))
        runtime = node._runtime
        ticket = Ticket(runtime.requests.make(ops.create, ("s", BINDING, None, None)))
        runtime.submit(ticket)
        await until(lambda: ticket.answer is not None)
        assert (await node.attach("s", binding=BINDING, create=True)).state_version == 1
        runtime.caller_left(ticket)
        assert not node.owns("s")
        await until(lambda: notifications == [("s", 1, "LATE_COMMIT")])


async def test_a_late_commit_is_kept_when_the_embedder_confirms_it(tmp_path: Path) -> None:
    """The callback gets the operation's id and the session. If it returns True, the node owns the session."""
    loop, asked = asyncio.get_running_loop(), []
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:

        def confirm(op_id: OpId, session: Session) -> bool:
            asked.append((asyncio.get_running_loop() is loop, op_id.node_id, session.session_id))
            return True

        node.on_late_commit(confirm)
        await cancelled_create(node)
        await until(lambda: asked == [(True, "vpn-1", "s")] and node.owns("s", 1))


async def test_an_embedder_that_confirms_a_late_commit_too_late_is_notified(tmp_path: Path) -> None:
    """It believes that it may act, but the session has changed meanwhile. So `on_fenced` tells it to stop."""
    notifications = []
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=False) as node:
        node.on_fenced(lambda *news: notifications.append(news))
        runtime = node._runtime
        await node.create("s", binding=BINDING)
        late = runtime.machine.sessions["s"]
        await node.reattach("s", expected_version=1, binding=BINDING)
        runtime._decide_late(late, True)
        assert node.owns("s", 1)  # The newer binding counts, and its caller knows of it.
        await node.detach("s", expected_version=2)
        runtime._decide_late(late, True)
        await until(lambda: ("s", 1, "LATE_COMMIT") in notifications)
        assert notifications.count(("s", 1, "LATE_COMMIT")) == 1


async def test_callbacks_come_in_the_order_of_their_events() -> None:
    """If a session is lost and then given back, a program that follows the callbacks must end up with it."""
    news: list[str] = []
    dispatcher = Dispatcher()
    dispatcher.loop = asyncio.get_running_loop()
    dispatcher.on_fenced.append(lambda *_: news.append("fenced"))
    dispatcher.on_assigned.append(lambda _: news.append("assigned"))
    dispatcher.fenced([("s", 1)], "OWNER_CHANGED")
    dispatcher.assigned([Session("s", SessionState.FROZEN, "vpn-1", 3, 7, None, 0, 1, None, 1, "vpn-1", None, "deny")])
    await until(lambda: len(news) == 2)
    assert news == ["fenced", "assigned"]


@pytest.mark.parametrize("own_thread", [True, False])
async def test_a_caller_gets_its_binding_before_the_embedder_learns_that_it_is_over(
    tmp_path: Path, own_thread: bool
) -> None:
    """Otherwise a program could set a session up for its caller after it was told to take it down."""
    news: list[str] = []
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=own_thread) as node:
        node.on_fenced(lambda _session_id, _epoch, reason: news.append(reason))

        async def bind(session_id: str) -> None:
            bound = await node.reattach(session_id, expected_version=1, binding=BINDING)
            news.append(bound.state.name)

        async def together(*calls: Awaitable[object]) -> None:
            """The node gets all of them before it takes its next step."""
            may_go_on = threading.Event()
            if own_thread:
                node._bridge.inbox.post(may_go_on.wait)
            answers = asyncio.gather(*calls)
            await asyncio.sleep(0)
            may_go_on.set()
            await answers

        await node.create("ended", binding=BINDING)
        await together(bind("ended"), node.terminate("ended", expected_version=2, operator=True))
        await until(lambda: len(news) == 2)
        await node.create("left", binding=BINDING)
        with pytest.raises(Rejected):
            await together(bind("left"), node.detach("left", expected_version=1))
        await until(lambda: len(news) == 4)
        assert news == ["ATTACHED", "POLICY", "ATTACHED", "GIVEN_UP"]


async def test_callbacks_come_on_the_loop_that_started_the_node(tmp_path: Path) -> None:
    """This holds whichever thread raises the event. If one callback raises, the others still run."""
    loop, notifications = asyncio.get_running_loop(), []
    node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True)
    await node.start()
    node.on_fenced(lambda *_: 1 // 0)
    node.on_fenced(lambda *news: notifications.append((asyncio.get_running_loop() is loop, *news)))
    await node.create("s", binding=BINDING)
    await node.stop()
    await until(lambda: notifications == [(True, "s", 1, "NODE_STOPPING")])


async def test_audit_events_are_followed_from_any_number(tmp_path: Path) -> None:
    """Each event comes once and in order."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        for name in ("a", "b"):
            await node.create(name, binding=BINDING)
        end = node.audit_end()
        for after in (0, end - 1):
            numbers = []
            async for event in node.events(after):
                numbers.append(event["number"])
                if event["number"] == end:
                    break
            assert numbers == list(range(after + 1, end + 1))


@pytest.mark.real_clock
def test_threads_share_a_blocking_node(tmp_path: Path) -> None:
    """Each method can be called from any thread and returns when it is done."""
    with blocking_node(config_in(tmp_path)) as node:
        made: list[Session] = []
        threads = [
            threading.Thread(target=lambda i=i: made.append(node.create(f"s{i}", binding=BINDING))) for i in range(8)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(PATIENCE_S)
        assert len(made) == 8 and all(node.owns(s.session_id, s.epoch) for s in made)
        s = node.reattach("s0", expected_version=1, binding=BINDING)
        s = node.renew("s0", expected_version=s.state_version, ttl_ms=60_000)
        s = node.detach("s0", expected_version=s.state_version)
        assert node.get("s0") == s and node.explain("s0")["owned_here"] is False
        assert node.terminate("s0", expected_version=s.state_version).state is SessionState.TERMINATED
        assert len(node.list_sessions()) == 8 and node.status()["role"] == "leader"
        with pytest.raises(Rejected):
            node.failover("s1", expected_version=1)
    node.stop()
    assert not node.owns("s1")


async def test_a_later_step_of_a_procedure_never_reports_no_effect(tmp_path: Path) -> None:
    """The node proposes it even while it refuses new callers. If the node has stopped, the outcome is unknown."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=False) as node:
        session = await node.create("s", binding=BINDING)
        runtime = node._runtime
        runtime.core.proposals._pending_ops_max = 0
        runtime.core.ask_step()
        await asyncio.sleep(0)
        detach = runtime.requests.make(ops.detach, ("s", session.state_version, "STEP"))
        with pytest.raises(Unavailable):
            await runtime.execute(detach)
        done = await runtime.execute(detach, begun=True)
        assert done.record.state == SessionState.RECOVERING
        runtime.core.close("stopped")
        with pytest.raises(OutcomeUnknown):
            await runtime.execute(
                runtime.requests.make(ops.detach, ("s", done.record.state_version, "STEP")), begun=True
            )


@pytest.mark.plain
async def test_a_known_refusal_costs_the_loop_of_the_node_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller's own thread refuses and counts it. The caller's other tasks still get their turns."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        known = property(lambda core: (Reason.NO_QUORUM, "cut off"), lambda core, value: None)
        with monkeypatch.context() as cut:
            cut.setattr(Core, "known_refusal", known, raising=False)
            cut.setattr(node._bridge.inbox, "post", None)
            turns: list[int] = []
            other = asyncio.create_task(turning(turns))
            for _ in range(3):
                with pytest.raises(Unavailable, match="cut off") as refused:
                    await node.create("s", binding=BINDING)
                assert refused.value.reason is Reason.NO_QUORUM
            other.cancel()
            assert len(turns) >= 2
        assert node._runtime.counters["refused:NO_QUORUM"] == 3
        assert (await node.create("s", binding=BINDING)).state_version == 1


async def turning(turns: list[int]) -> None:
    """Count how often the loop lets this task run."""
    while True:
        turns.append(1)
        await asyncio.sleep(0)


@pytest.mark.parametrize("strategy", ["shared", "sticky"])
async def test_a_caller_that_gets_outcome_unknown_learns_the_generated_id(tmp_path: Path, strategy: str) -> None:
    """The caller has no other way to learn this id. Later `outcome` shows the session."""
    disk, may_go_on = DiskThatFails(), threading.Event()
    config = replace(config_in(tmp_path), strategy=strategy)
    async with LocalNode(config, "vpn-1", insecure=True, environment=Environment(disk=lambda: disk)) as node:
        disk.before_sync = may_go_on.wait  # type: ignore[method-assign]
        with pytest.raises(OutcomeUnknown) as unknown:
            await node.create(binding=BINDING, timeout_ms=20)
        may_go_on.set()
        op_id, session_id = unknown.value.op_id, unknown.value.session_id
        assert session_id is not None and node.preferred_owner(session_id) == "vpn-1"
        await until(lambda: (node.outcome(op_id) or {})["outcome"] == "committed")
        notifications = node.outcome(op_id)
        assert notifications is not None and notifications["session"]["session_id"] == session_id
        assert (await node.get(session_id)).owner == "vpn-1"


async def test_a_sticky_node_revives_no_session(tmp_path: Path) -> None:
    """It generates a new id for each session, and the error says so."""
    config = replace(config_in(tmp_path), strategy="sticky")
    async with Node(config, "vpn-1", insecure=True) as node:
        session = await node.create()
        ended = await node.terminate(session.session_id, expected_version=1)
        for session_id in (None, session.session_id):
            with pytest.raises(InvalidArgument, match="every session gets a new id") as refused:
                await node.create(session_id, expected_version=ended.state_version)
            assert refused.value.field == "expected_version"


async def test_a_session_over_the_limit_is_refused_with_the_limit_and_what_to_do(tmp_path: Path) -> None:
    config = config_in(tmp_path)
    config = replace(config, sessions=replace(config.sessions, sessions_max=1))
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        await node.create("s")
        with pytest.raises(
            Rejected, match=r"sessions\.sessions_max.*; end unused sessions, or raise the limit"
        ) as refused:
            await node.create("t")
        assert refused.value.reason is Reason.LIMIT_EXCEEDED


async def test_a_sticky_node_continues_after_a_drain_that_was_refused(tmp_path: Path) -> None:
    """A refused drain has no effect later on, so sessions can still be renewed."""
    config = replace(config_in(tmp_path), strategy="sticky")
    async with LocalNode(config, "vpn-1", insecure=True, own_thread=False) as node:
        core, session = node._runtime.core, await node.create(binding=BINDING)
        core.proposals._pending_ops_max = 0
        with pytest.raises(Unavailable, match="too many operations"):
            await node.drain()
        core.proposals._pending_ops_max = 100
        assert (await node.renew(session.session_id, expected_version=1)).state_version == 2
        await node.drain()
        with pytest.raises(Rejected) as refused:
            await node.renew(session.session_id, expected_version=2)
        assert refused.value.reason is Reason.NODE_DRAINING


async def test_operators_can_change_only_the_level_in_the_map_of_a_sticky_node(tmp_path: Path) -> None:
    """Everything else comes from its own cluster.conf."""
    config = replace(config_in(tmp_path), strategy="sticky")
    async with LocalNode(config, "vpn-1", insecure=True, own_thread=False) as node:
        node._runtime.core.levels["vpn-1"] = (LEVEL_MIN, LEVEL_MAX + 1)
        now = node.cluster_map()
        assert now is not None
        with pytest.raises(InvalidArgument, match=r"edit cluster\.conf"):
            await node.change_map(now.with_settings({"sessions.sessions_max": 7}))
        wanted = now._replace(version=now.version + 1, level=LEVEL_MAX + 1)
        assert await node.change_map(wanted) == node.cluster_map() == wanted


@pytest.mark.real_clock
def test_an_embedded_node_serves_the_api_of_cluster_conf(tmp_path: Path) -> None:
    """So the command line can monitor and control it. The API runs on the node's loop, and stops with the node."""
    config = config_in(tmp_path)
    with blocking_node(config) as node:
        session = node.create("s", binding=BINDING)

        async def ask() -> tuple[Session, dict[str, Any]]:
            async with Client(f"unix:{config.node('vpn-1').api.path}") as client:
                return await client.get("s"), await client.status()

        shown, status = asyncio.run(ask())
        assert shown == session and status["node"] == "vpn-1"
        assert node.lease_until_ns > 0
    assert node.lease_until_ns == 0
    with pytest.raises(Unreachable):
        asyncio.run(ask())


async def test_a_stall_between_a_binding_and_its_answer_is_reported_last(tmp_path: Path) -> None:
    """The watchdog's thread may be faster than the answer. The program must not end up believing that it has it."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        heard: list[str] = []
        node.on_fenced(lambda session_id, epoch, reason: heard.append(reason))
        runtime = node._runtime
        send_answers = runtime.answers_ready

        def stall_first() -> None:
            if node.owns("s"):
                runtime.answers_ready = send_answers
                watchdog = threading.Thread(target=runtime._stalled, args=(1_000,))
                watchdog.start()
                watchdog.join()
            send_answers()

        runtime.answers_ready = stall_first
        await node.create("s", binding=BINDING)
        heard.append("bound")
        await until(lambda: heard[-1] == "LOOP_STALLED")
        assert not node.owns("s")
