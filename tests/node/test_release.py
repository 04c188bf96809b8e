"""Before a node gives a session up, its program has released the session. If the program cannot, nothing moves."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from raftstore import Node, Reason, Rejected, Session, SessionState, Unavailable, local_cluster
from raftstore.host import dispatch
from raftstore.testing.waiting import until
from tests.node.one_node import PATIENCE_S
from tests.support.virtual_cluster import BINDING

pytestmark = pytest.mark.usefixtures("without_tls")


class Gateway:
    """A program that embeds a node. It records its callbacks, and can fail to release a session."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.heard: list[tuple[str, Any]] = []
        self.fails: BaseException | None = None
        self.may_end = asyncio.Event()
        self.may_end.set()
        node.on_release(self.release)
        node.on_assigned(lambda session: self.heard.append(("assigned", session.state)))
        node.on_fenced(lambda session_id, epoch, reason: self.heard.append(("fenced", reason)))

    async def release(self, session: Session) -> None:
        self.heard.append(("release", session.session_id))
        await self.may_end.wait()
        if self.fails is not None:
            raise self.fails
        # Nothing was proposed yet, so no node can know of a change.
        assert await self.node.get(session.session_id) == session and not self.node.owns(session.session_id)
        self.heard.append(("released", session.session_id))


@contextlib.asynccontextmanager
async def serving(size: int) -> AsyncIterator[tuple[dict[str, Node], Node, Gateway]]:
    """Run a cluster whose first node has the session s. Yields all nodes, that one, and its program."""
    async with local_cluster(size) as nodes:
        node = nodes["vpn-1"]
        gateway = Gateway(node)
        await node.create("s", binding=BINDING)
        yield nodes, node, gateway


GIVING_UP: dict[str, Callable[[Node], Any]] = {
    "migrate": lambda node: node.migrate("s", expected_version=1, to="vpn-2"),
    "detach": lambda node: node.detach("s", expected_version=1),
    "terminate": lambda node: node.terminate("s", expected_version=1),
    "drain": lambda node: node.drain(),
}


@pytest.mark.parametrize("name", GIVING_UP)
async def test_a_session_is_released_before_it_is_given_up(name: str) -> None:
    """The program may await something. Until it has finished, the session stays as it is."""
    async with serving(3) as (nodes, node, gateway):
        gateway.may_end.clear()
        leaving = asyncio.ensure_future(GIVING_UP[name](node))
        await until(lambda: gateway.heard == [("release", "s")])
        before = await nodes["vpn-2"].get("s")
        gateway.may_end.set()
        await leaving
        assert before.state is SessionState.ATTACHED
        assert gateway.heard == [("release", "s"), ("released", "s")]
        assert (await nodes["vpn-2"].get("s")).state_version > 1


async def test_a_session_is_released_even_if_its_node_does_not_act_for_it() -> None:
    """The node has lost its lease for a moment, and the data path continues."""
    async with serving(3) as (_, node, gateway):
        runtime = node._runtime
        runtime.application.leave_gaps_to_the_program()  # as with a gateway, which rebinds its sessions on its own
        node._bridge.call(runtime.owned.fence)
        await node.wait_ready(int(PATIENCE_S * 1_000))
        await node.migrate("s", expected_version=1, to="vpn-2")
        assert gateway.heard == [("release", "s"), ("released", "s")]


@pytest.mark.parametrize("failure", [ValueError("the device is busy"), asyncio.CancelledError(), None])
async def test_a_session_that_is_not_released_stays(
    failure: BaseException | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The callback fails, is cancelled or never ends. The status names the session until a later attempt succeeds."""
    async with serving(1) as (_, node, gateway):
        gateway.fails = failure
        if failure is None:
            gateway.may_end.clear()
            monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 0.05)
        with pytest.raises(Unavailable) as refused:
            await node.detach("s", expected_version=1)
        assert refused.value.reason is Reason.NOT_RELEASED
        assert (await node.get("s")).state_version == 1 and node.owns("s", epoch=1)
        await until(lambda: gateway.heard[-1] == ("assigned", SessionState.ATTACHED))
        assert [shown["session_id"] for shown in node.status()["unreleased"]] == ["s"]
        monkeypatch.undo()
        gateway.fails = None
        gateway.may_end.set()
        await node.detach("s", expected_version=1)
        assert not node.status()["unreleased"]


async def test_a_released_session_that_stays_is_resumed() -> None:
    """The cluster refuses the move. The node acts for the session again, and the program is notified."""
    async with serving(3) as (nodes, node, gateway):
        await nodes["vpn-2"].drain()
        with pytest.raises(Rejected) as refused:
            await node.migrate("s", expected_version=1, to="vpn-2")
        assert refused.value.reason is Reason.NODE_DRAINING and node.owns("s")
        expected = [("release", "s"), ("released", "s"), ("assigned", SessionState.ATTACHED)]
        await until(lambda: gateway.heard == expected)


@pytest.mark.parametrize("releases", [False, True])
async def test_an_outdated_version_interrupts_no_client(releases: bool) -> None:
    """The cluster is sure to refuse it, so the node keeps serving and the program need not release the session."""
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        heard: list[Session] = []
        if releases:
            node.on_release(heard.append)
        await node.create("s", binding=BINDING)
        await node.renew("s", expected_version=1)
        with pytest.raises(Rejected) as refused:
            await node.detach("s", expected_version=1)
        assert refused.value.reason is Reason.VERSION_MISMATCH
        assert node.owns("s") and not heard


async def test_two_concurrent_moves_wait_for_one_release() -> None:
    """Otherwise the second one would be proposed while the program still releases the session for the first one."""
    async with serving(3) as (nodes, node, gateway):
        gateway.may_end.clear()
        moves = [asyncio.ensure_future(node.migrate("s", expected_version=1, to=to)) for to in ("vpn-2", "vpn-3")]
        await until(lambda: gateway.heard == [("release", "s")])
        assert (await nodes["vpn-2"].get("s")).state_version == 1
        gateway.may_end.set()
        results = await asyncio.gather(*moves, return_exceptions=True)
        assert [type(result) for result in results] == [Session, Rejected]
        assert gateway.heard == [("release", "s"), ("released", "s")]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_node_says_goodbye_only_when_all_is_released(fails: bool) -> None:
    """Otherwise another node could act immediately, while traffic still flows here. It has to wait for the lease."""
    async with local_cluster(3) as nodes:
        gateway = Gateway(nodes["vpn-1"])
        for session_id in ("a", "b"):
            await nodes["vpn-1"].create(session_id, binding=BINDING)
        gateway.fails = OSError("the device is gone") if fails else None
        await nodes["vpn-1"].stop()
        # The node that has stopped may have been the leader.
        await nodes["vpn-2"].wait_ready(int(PATIENCE_S * 1_000))
        await nodes["vpn-2"].get("a")  # This node knows everything now that was committed before the question.
        rows = {row["node"]: row for row in nodes["vpn-2"].status()["nodes"]}
        assert rows["vpn-1"]["left"] is not fails
        kinds = [kind for kind, _ in gateway.heard]
        assert kinds.count("release") == 2
        assert kinds.count("fenced") == (2 if fails else 0) and kinds.count("released") == (0 if fails else 2)


async def test_a_node_that_stops_hands_leadership_over_before_it_releases() -> None:
    """Clients are not served from the release until another node takes over. An election would prolong that."""
    async with local_cluster(3) as nodes:
        node = nodes[nodes["vpn-1"].status()["leader"]]
        gateway = Gateway(node)
        await node.create("s", binding=BINDING)
        gateway.may_end.clear()
        stop = asyncio.ensure_future(node.stop())
        await until(lambda: gateway.heard == [("release", "s")])
        assert node.status()["leader"] not in (None, node.node_id)
        gateway.may_end.set()
        await stop


async def test_a_node_that_stops_also_releases_what_it_has_just_lost() -> None:
    """Its event loop hung for a moment. The program may still be removing the session from its data path."""
    async with serving(3) as (_, node, gateway):
        runtime = node._runtime
        runtime.application.leave_gaps_to_the_program()  # Otherwise the next lease may come before the stop.
        node._bridge.call(runtime.owned.fence)
        await node.stop()
        assert gateway.heard == [("release", "s"), ("released", "s")]


@pytest.mark.plain
async def test_a_node_that_stops_also_releases_what_it_gets_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its caller had asked earlier, and the program may be serving the session by now."""
    async with local_cluster(3) as nodes:
        leader = nodes["vpn-1"].status()["leader"]
        node = next(node for node in nodes.values() if node.node_id != leader)
        gateway, runtime = Gateway(node), node._runtime
        await node.create("a", binding=BINDING)
        gateway.may_end.clear()
        monkeypatch.setattr(runtime.core.exchange, "forward", lambda: None)  # The creation stays here for a while.
        creation = asyncio.ensure_future(node.create("b", binding=BINDING))
        await until(lambda: len(runtime.core.proposals) > 0)
        stop = asyncio.ensure_future(node.stop())
        await until(lambda: gateway.heard == [("release", "a")])
        monkeypatch.undo()
        node._bridge.call(runtime.core.ask_step)
        await creation
        gateway.may_end.set()
        await stop
        assert [heard for heard in gateway.heard if heard[0] != "release"] == [("released", "a"), ("released", "b")]


@pytest.mark.parametrize("name", [*GIVING_UP, "attach", "stop"])
async def test_a_write_inside_on_release_does_not_pin_the_session(name):
    async with local_cluster(3) as nodes:
        node, other = nodes["vpn-1"], nodes["vpn-2"]
        released = []

        async def release(session):
            saved = await node.set_value("s", expected_version=session.state_version, value=b"quota")
            released.append(await node.renew("s", expected_version=saved.state_version))

        node.on_release(release)
        await node.create("s", binding=BINDING)
        calls = GIVING_UP | {
            "attach": lambda _: other.attach("s", binding=BINDING, nonce=1, create=True),
            "stop": Node.stop,
        }
        await calls[name](node)
        session = await until(lambda: other.get("s"), forgiven=(Unavailable,))
        assert len(released) == 1 and not node.owns("s")
        assert session.value == (None if name == "terminate" else b"quota")


async def test_a_callers_version_still_guards_against_a_write_from_outside_on_release():
    async with serving(3) as (_, node, gateway):
        node._runtime.dispatcher.on_release[:] = [lambda _: gateway.may_end.wait()]
        gateway.may_end.clear()
        move = asyncio.create_task(GIVING_UP["migrate"](node))
        await until(lambda: not node.owns("s"))
        await node.set_value("s", expected_version=1, value=b"other")
        gateway.may_end.set()
        with pytest.raises(Rejected, match="VERSION_MISMATCH"):
            await move


async def test_on_release_cannot_wait_for_itself():
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]

        async def release(session):
            with pytest.raises(Rejected, match="SESSION_FROZEN: on_release is running"):
                await node.terminate("s", expected_version=session.state_version)

        node.on_release(release)
        await node.create("s", binding=BINDING)
        assert (await GIVING_UP["detach"](node)).state is SessionState.RECOVERING
        node._runtime.dispatcher.on_release.clear()


async def test_a_program_without_on_release_is_notified_that_a_move_has_failed():
    """`owns` was false in between, so the program may have skipped the client."""
    async with local_cluster(3) as nodes:
        node, named = nodes["vpn-1"], []
        node.on_assigned(named.append)
        session = await node.create("s", binding=BINDING)
        await nodes["vpn-2"].drain()
        with pytest.raises(Rejected, match="NODE_DRAINING"):
            await GIVING_UP["migrate"](node)
        await until(lambda: named)
        assert named == [session] and node.owns("s")


async def test_calls_that_queue_behind_a_hung_release_share_its_wait(monkeypatch):
    """Otherwise each would wait for all before it, and return long after its timeout."""
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 0.5)
    async with serving(1) as (_, node, gateway):
        gateway.may_end.clear()
        results = await asyncio.gather(*(GIVING_UP["detach"](node) for _ in range(8)), return_exceptions=True)
        assert {result.reason for result in results} == {Reason.NOT_RELEASED}
        assert gateway.heard.count(("release", "s")) < len(results)
        await until(lambda: node.owns("s"))
        gateway.may_end.set()
