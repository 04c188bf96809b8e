"""Migration, drain and leaving: each step is a transition of its own, and after a failure no session stays stuck."""

import asyncio
from types import SimpleNamespace

import pytest

from raftstore import ops
from raftstore.core.proposals import Answer, Request, error_of
from raftstore.errors import Rejected, Unavailable
from raftstore.members import Member
from raftstore.node import drain
from raftstore.node.drain import Drain, Emptying
from raftstore.node.migration import migrate
from raftstore.node.session_lists import SESSIONS_AT_ONCE
from raftstore.node.successors import successors
from raftstore.ownership import Machine
from raftstore.types import OpId, Reason, SessionState
from tests.support.node_parts import INCARNATION, ME, REQUESTS, ReplicaRig
from tests.support.virtual_cluster import BINDING


class OneNode:
    """A node for the procedures. Each operation is an entry of its own, and `before` can run others ahead of it."""

    node_id = ME

    def __init__(self) -> None:
        self.rig = ReplicaRig()
        self.rig.configure()
        self.requests = REQUESTS
        self.core = SimpleNamespace(why_not_taken=lambda: None)
        self.kinds: list[str] = []
        self.begun: list[str] = []
        self.dead: set[str] = set()
        self.before: dict[str, list[tuple[object, ...]]] = {}

    @property
    def machine(self) -> Machine:
        return self.rig.replica.machine

    async def execute(self, request: Request, *, begun: bool = False) -> Answer:
        self.kinds.append(request.op.name)
        if begun:
            self.begun.append(request.op.name)
        for node_id, op, *args in self.before.pop(request.op.name, []):
            self.rig.by(node_id, op, *args)  # type: ignore[arg-type]
        answer = self.rig.do(request)
        if answer.reason is None:
            return answer
        raise error_of(answer, request, OpId(ME, INCARNATION, 0))

    give_up = execute

    def is_node_live(self, node_id: str) -> bool:
        return node_id not in self.dead and not self.machine.nodes[node_id].draining

    def create(self, *names: str) -> None:
        for name in names:
            assert self.rig.do(REQUESTS.create(name, BINDING, None, None, None)).reason is None


def test_a_migration_is_a_freeze_and_a_transfer() -> None:
    """Afterwards the target owns the session, which is still frozen, in the next epoch."""
    node = OneNode()
    node.create("s")
    moved = asyncio.run(migrate(node, node.requests, "s", 1, "vpn-2", "MIGRATION", None))
    assert node.kinds == ["freeze", "transfer"]
    assert node.begun == ["transfer"]  # Only the freeze may end with the answer that nothing was changed.
    assert (moved.owner, moved.epoch, moved.state_version, moved.state) == ("vpn-2", 2, 3, SessionState.FROZEN)
    assert not node.rig.owned.owns("s")


def test_a_refused_transfer_leaves_the_session_thawed_here() -> None:
    """The target began to drain after the freeze. The caller gets the reason and the current session."""
    node = OneNode()
    node.create("s")
    node.before["transfer"] = [("vpn-2", ops.drain)]
    with pytest.raises(Rejected) as refused:
        asyncio.run(migrate(node, node.requests, "s", 1, "vpn-2", "MIGRATION", None))
    assert refused.value.reason is Reason.NODE_DRAINING
    assert node.begun == ["transfer", "thaw"]
    assert refused.value.session is not None and refused.value.session.state is SessionState.RECOVERING
    assert node.rig.record("s").state == SessionState.RECOVERING and node.rig.record("s").owner == ME


def test_a_refused_freeze_changes_nothing() -> None:
    """The node does not try a transfer. The session keeps its binding, but the node no longer acts for it."""
    node = OneNode()
    node.create("s")
    with pytest.raises(Rejected):
        asyncio.run(migrate(node, node.requests, "s", 7, "vpn-2", "MIGRATION", None))
    assert node.kinds == ["freeze"] and node.rig.record("s").state_version == 1


def test_a_drain_shares_the_sessions_among_the_live_nodes() -> None:
    """The node is marked as draining first, so that no new session comes."""
    node = OneNode()
    node.create(*"abcdefgh")
    progress = asyncio.run(Drain(node).run(node.requests, None))
    assert node.kinds[0] == "drain"
    assert (progress["moved"], progress["failed"], progress["remaining"]) == (8, 0, 0)
    assert {node.rig.record(s).owner for s in "abcdefgh"} == {"vpn-2", "vpn-3"}


def test_successors_are_chosen_by_weight_among_the_nodes_that_can_have_sessions() -> None:
    """A node of weight 0 gets none, unless there is no other one."""
    node = OneNode()
    members = [Member("vpn-1", "a:1", weight=0), Member("vpn-2", "a:2", weight=1), Member("vpn-3", "a:3", weight=9)]
    node.rig.configure(members=members)
    chosen = [successors(node).preferred_node(f"s{i}") for i in range(200)]
    assert chosen.count("vpn-1") == 0 < chosen.count("vpn-2") < chosen.count("vpn-3") / 4
    node.dead = {"vpn-2", "vpn-3"}
    assert successors(node).preferred_node("s1") == "vpn-1" and not successors(node, without="vpn-1").weights


def test_a_drain_spreads_sessions_that_move_at_the_same_time() -> None:
    """All of them begin before the first one has moved."""

    class SlowNode(OneNode):
        async def execute(self, request: Request, *, begun: bool = False) -> Answer:
            await asyncio.sleep(0)
            return await super().execute(request, begun=begun)

    node = SlowNode()
    node.create("a", "b", "c", "d")
    asyncio.run(Drain(node).run(node.requests, None))
    assert sorted(node.rig.record(s).owner for s in "abcd") == ["vpn-2", "vpn-2", "vpn-3", "vpn-3"]


def test_a_drain_moves_a_session_that_changed_meanwhile() -> None:
    """The drain tries again with the new version."""
    node = OneNode()
    node.create("s")
    node.dead = {"vpn-2"}

    async def give_up(request: Request) -> Answer:
        node.give_up = node.execute
        assert node.rig.do(REQUESTS.reattach("s", 1, BINDING, None, None)).reason is None
        return await node.execute(request)

    node.give_up = give_up
    asyncio.run(Drain(node).run(node.requests, None))
    assert node.kinds.count("freeze") == 2 and node.rig.record("s").owner == "vpn-3"


@pytest.mark.parametrize("step", ["freeze", "transfer"])
def test_a_drain_chooses_another_target_if_the_first_begins_to_drain(step: str) -> None:
    node = OneNode()
    node.create("a", "b")
    node.before[step] = [("vpn-2", ops.drain)]
    progress = asyncio.run(Drain(node).run(node.requests, None))
    assert (progress["moved"], progress["failed"]) == (2, 0)
    assert {node.rig.record(s).owner for s in "ab"} == {"vpn-3"}


@pytest.mark.parametrize("is_resumed", [True, False])
def test_a_drain_waits_for_a_session_that_is_just_arriving(is_resumed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another node is drained at the same time. If the session stays frozen, it counts as failed."""
    node = OneNode()
    node.create("s")
    asyncio.run(migrate(node, node.requests, "s", 1, "vpn-2", "MIGRATION", None))
    node.rig.by("vpn-2", ops.resume, "s", 3, BINDING)
    node.rig.by("vpn-2", ops.freeze, "s", 4, "DRAIN", ME)
    node.rig.by("vpn-2", ops.transfer, "s", 5)
    assert node.rig.record("s").owner == ME
    if not is_resumed:
        monkeypatch.setattr(drain, "THAW_GRACE_S", 0.2 - node.machine.params["freeze_timeout_ms"] / 1_000)

    async def main() -> dict[str, object]:
        running = asyncio.create_task(Drain(node).run(node.requests, None))
        for _ in range(20):
            await asyncio.sleep(0)
        if is_resumed:
            await node.execute(node.requests.make(ops.resume, ("s", 6, BINDING)))
        return await running

    progress = asyncio.run(main())
    assert (progress["moved"], progress["failed"]) == (is_resumed, not is_resumed)
    assert (node.rig.record("s").owner != ME) == is_resumed


def test_a_drain_needs_a_live_target() -> None:
    """Without a live target the node is not even marked as draining."""
    node = OneNode()
    node.create("s")
    node.dead = {"vpn-2", "vpn-3"}
    with pytest.raises(Rejected) as refused:
        asyncio.run(Drain(node).run(node.requests, None))
    assert refused.value.reason is Reason.NODE_NOT_LIVE and node.kinds == []


def test_what_a_drain_could_not_move_is_counted_and_named() -> None:
    """The other sessions move. The progress shows the last problem."""
    node = OneNode()
    node.create("a", "b")

    async def give_up(request: Request) -> Answer:
        if request.session_id == "a":
            raise Unavailable(Reason.NOT_RELEASED)
        return await node.execute(request)

    node.give_up = give_up
    progress = asyncio.run(Drain(node).run(node.requests, None))
    assert progress["failed"] == 1 and progress["moved"] == 1
    assert progress["last_problem"] == "a: NOT_RELEASED"


def test_sessions_that_cannot_move_keep_their_time() -> None:
    """The drain reports how many sessions are left and when the last one ends. It ends none of them earlier."""
    node = OneNode()
    node.create("a", "b")
    assert node.rig.do(REQUESTS.renew("a", 1, 90_000, None)).reason is None
    emptying = Emptying(node)
    progress = asyncio.run(emptying.run(node.requests, None))
    assert node.kinds == ["drain"]
    last_ms = node.rig.record("b").expires_at_ms
    assert last_ms > node.rig.record("a").expires_at_ms
    assert (progress["remaining"], progress["empty_in_ms"]) == (2, last_ms - node.machine.clock_ms)


def test_sessions_that_cannot_move_are_ended_at_a_time_that_is_given() -> None:
    """The embedding program is told of each. If two times are given, the last one counts."""
    node = OneNode()
    names = [f"s{i}" for i in range(SESSIONS_AT_ONCE + 2)]
    node.create(*names)
    # Another node terminates this session first.
    node.before["terminate"] = [("vpn-2", ops.terminate, "s0", 1, "POLICY", True)]

    async def work() -> None:
        emptying = Emptying(node)
        assert (await emptying.run(node.requests, 60_000))["empty_in_ms"] == 60_000
        assert (await emptying.run(node.requests, 0))["remaining"] == len(names)
        async with asyncio.timeout(30):
            while emptying.progress()["remaining"]:  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0)
        emptying.cancel()

    asyncio.run(work())
    expected = {"s0": "POLICY"} | dict.fromkeys(names[1:], "DRAIN")
    assert {name: node.rig.record(name).reason for name in names} == expected
    assert {name: reason for name, _, reason in node.rig.news.fenced_log} == expected
