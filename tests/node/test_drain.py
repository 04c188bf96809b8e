"""A drain moves a node's sessions away, or waits for them to end if they cannot move."""

import asyncio

import pytest

from raftstore.core.proposals import Answer, Request
from raftstore.errors import Rejected, Unavailable
from raftstore.node.moves import drain
from raftstore.node.moves.drain import Drain
from raftstore.node.moves.migration import migrate
from raftstore.node.moves.sticky_drain import StickyDrain
from raftstore.node.requests.scans import SESSIONS_AT_ONCE
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from raftstore.types import Reason
from tests.node.stepped_node import SteppedNode
from tests.support.node_parts import ME, REQUESTS
from tests.support.virtual_cluster import BINDING


@pytest.mark.real_clock
async def test_a_drain_distributes_the_sessions_among_the_live_nodes() -> None:
    """The node is marked as draining first, so that no new session arrives."""
    node = SteppedNode()
    node.create(*"abcdefgh")
    progress = await Drain(node).run(node.requests, None)
    assert node.kinds[0] == "drain"
    assert (progress["moved"], progress["failed"], progress["remaining"]) == (8, 0, 0)
    assert {node.rig.record(s).owner for s in "abcdefgh"} == {"vpn-2", "vpn-3"}


async def test_a_drain_spreads_sessions_that_move_at_the_same_time() -> None:
    """All moves start before the first one has finished."""

    class SlowNode(SteppedNode):
        async def execute(self, request: Request, *, begun: bool = False) -> Answer:
            await asyncio.sleep(0)
            return await super().execute(request, begun=begun)

    node = SlowNode()
    node.create("a", "b", "c", "d")
    await Drain(node).run(node.requests, None)
    assert sorted(node.rig.record(s).owner for s in "abcd") == ["vpn-2", "vpn-2", "vpn-3", "vpn-3"]


async def test_a_drain_moves_a_session_that_changed_meanwhile() -> None:
    """The drain retries with the new version."""
    node = SteppedNode()
    node.create("s")
    node.dead = {"vpn-2"}

    def release(request: Request) -> None:
        del node.release
        assert node.rig.do(REQUESTS.reattach("s", 1, BINDING, None, None)).reason is None

    node.release = release
    await Drain(node).run(node.requests, None)
    assert node.kinds == ["drain", "move_in_bulk", "freeze", "transfer"] and node.rig.record("s").owner == "vpn-3"


@pytest.mark.parametrize("step", ["move_in_bulk", "freeze", "transfer"])
async def test_a_drain_chooses_another_target_if_the_first_starts_to_drain(step: str) -> None:
    node = SteppedNode()
    node.create("a", "b")
    node.before[step] = [("vpn-2", ops.drain)]
    if step != "move_in_bulk":  # Only sessions that have changed during their release move singly.
        node.release = lambda freeze: node.rig.do(REQUESTS.renew(freeze.session_id, 1, 90_000, None))
    progress = await Drain(node).run(node.requests, None)
    assert (progress["moved"], progress["failed"]) == (2, 0)
    assert {node.rig.record(s).owner for s in "ab"} == {"vpn-3"} and not node.before


@pytest.mark.parametrize("is_resumed", [True, False])
async def test_a_drain_waits_for_a_session_that_is_just_arriving(
    is_resumed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node is drained at the same time. If the session stays frozen, it counts as failed."""
    node = SteppedNode()
    node.create("s")
    await migrate(node, node.requests, "s", 1, "vpn-2", "MIGRATION", None)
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

    progress = await main()
    assert (progress["moved"], progress["failed"]) == (is_resumed, not is_resumed)
    assert (node.rig.record("s").owner != ME) == is_resumed


async def test_a_drain_needs_a_live_target() -> None:
    """Without a live target the node is not even marked as draining."""
    node = SteppedNode()
    node.create("s")
    node.dead = {"vpn-2", "vpn-3"}
    with pytest.raises(Rejected) as refused:
        await Drain(node).run(node.requests, None)
    assert refused.value.reason is Reason.NODE_NOT_LIVE and node.kinds == []


async def test_what_a_drain_could_not_move_is_counted_and_named() -> None:
    """The other sessions move. The progress shows the last problem."""
    node = SteppedNode()
    node.create("a", "b")

    def release(request: Request) -> None:
        if request.session_id == "a":
            raise Unavailable(Reason.NOT_RELEASED)

    node.release = release
    progress = await Drain(node).run(node.requests, None)
    assert progress["failed"] == 1 and progress["moved"] == 1
    assert progress["last_problem"] == "a: NOT_RELEASED"


async def test_sessions_that_cannot_move_keep_their_ttl() -> None:
    """The drain reports how many sessions are left and when the last one ends. It ends none of them earlier."""
    node = SteppedNode()
    node.create("a", "b")
    assert node.rig.do(REQUESTS.renew("a", 1, 90_000, None)).reason is None
    emptying = StickyDrain(node)
    progress = await emptying.run(node.requests, None)
    assert node.kinds == ["drain"]
    last_ms = node.rig.record("b").expires_at_ms
    assert last_ms > node.rig.record("a").expires_at_ms
    assert (progress["remaining"], progress["empty_in_ms"]) == (2, last_ms - node.machine.clock_ms)


async def test_sessions_that_cannot_move_are_ended_at_a_given_time() -> None:
    """The embedding program is notified of each. If two times are given, the last one applies."""
    node = SteppedNode()
    names = [f"s{i}" for i in range(SESSIONS_AT_ONCE + 2)]
    node.create(*names)
    # Another node terminates this session first.
    node.before["terminate"] = [("vpn-2", ops.terminate, "s0", 1, "POLICY", True)]
    emptying = StickyDrain(node)
    assert (await emptying.run(node.requests, 60_000))["empty_in_ms"] == 60_000
    assert (await emptying.run(node.requests, 0))["remaining"] == len(names)
    await until(lambda: not emptying.progress()["remaining"], within_s=30)
    emptying.cancel()
    expected = {"s0": "POLICY"} | dict.fromkeys(names[1:], "DRAIN")
    assert {name: node.rig.record(name).reason for name in names} == expected
    assert {name: reason for name, _, reason in node.rig.news.fenced_log} == expected


async def test_sessions_that_fail_immediately_do_not_hold_up_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a node with very many sessions would stall, and lose those that stay."""
    monkeypatch.setattr("raftstore.node.requests.scans.SESSIONS_AT_ONCE", 1)
    node = SteppedNode()
    node.create("a", "b")
    order: list[str | None] = []

    def release(request: Request) -> None:
        order.append(request.session_id)
        asyncio.get_running_loop().call_soon(order.append, "other work")
        raise Unavailable(Reason.NO_QUORUM)

    node.release = release
    assert (await Drain(node).run(node.requests, None))["failed"] == 2
    assert order[:3] == ["a", "other work", "b"]
