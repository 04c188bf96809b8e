"""`attach` brings a session to the node where its client is, whatever has happened to the session before."""

import asyncio
from typing import Any

import pytest

from raftstore import Binding, Node, OutcomeUnknown, Reason, Rejected, Session, SessionState, local_cluster
from raftstore.client.reading import raise_outcome
from raftstore.core import core
from raftstore.node.attach import hand_over

HOME, AWAY = Binding("t1", "udp", "198.51.100.7:51820"), Binding("t2", "udp", "203.0.113.9:4500")
PATIENCE_MS = 20_000

pytestmark = pytest.mark.usefixtures("without_tls")


def test_at_its_owner_a_client_is_bound_anew() -> None:
    """The first call creates the session. A repeated one changes nothing. An ended session begins again."""

    async def main() -> None:
        async with local_cluster(1) as nodes:
            node = nodes["vpn-1"]
            first = await node.attach("s", binding=HOME)
            assert (first.state_version, first.binding) == (1, HOME) and node.owns("s", first.epoch)
            assert await node.attach("s", binding=HOME) == first
            moved = await node.attach("s", binding=AWAY, nonce=7)
            assert (moved.state_version, moved.binding) == (2, AWAY)
            with pytest.raises(Rejected) as refused:
                await node.attach("s", binding=HOME, nonce=7)
            assert refused.value.reason is Reason.REPLAY_DETECTED
            ended = await node.terminate("s", expected_version=2)
            with pytest.raises(Rejected):
                await node.attach("s", binding=HOME, nonce=7)
            assert await node.get("s") == ended
            again = await node.attach("s", binding=HOME, nonce=8)
            assert again.state_version > ended.state_version and node.owns("s", again.epoch)
            await node.detach("s", expected_version=again.state_version)
            assert (await node.attach("s", binding=HOME)).state is SessionState.ATTACHED

    asyncio.run(main())


@pytest.mark.parametrize("nonce", [None, 1])
@pytest.mark.plain
def test_a_living_owner_releases_the_session_and_hands_it_over(
    nonce: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its program has released the session before the other node may act."""
    monkeypatch.setattr(core, "STAYS_MS", 0)

    async def main() -> None:
        async with local_cluster(3) as nodes:
            first = await nodes["vpn-1"].attach("s", binding=HOME)
            heard: list[Any] = []

            async def release(session: Session) -> None:
                heard.append((session, (await nodes["vpn-2"].get("s")).owner, nodes["vpn-2"].owns("s")))

            nodes["vpn-1"].on_release(release)
            session = await nodes["vpn-2"].attach("s", binding=AWAY, nonce=nonce, timeout_ms=PATIENCE_MS)
            assert heard == [(first, "vpn-1", False)]
            assert (session.owner, session.epoch, session.binding) == ("vpn-2", 2, AWAY)
            assert nodes["vpn-2"].owns("s", 2) and not nodes["vpn-1"].owns("s")

    asyncio.run(main())


def test_a_program_without_on_release_hears_that_its_session_is_taken_away(monkeypatch: pytest.MonkeyPatch) -> None:
    """It has not asked for that. What it asks for itself, it knows already."""
    monkeypatch.setattr(core, "STAYS_MS", 0)

    async def main() -> None:
        async with local_cluster(3) as nodes:
            heard: list[tuple[str, int, str]] = []
            owner = nodes["vpn-1"]
            owner.on_fenced(lambda *news: heard.append(news))
            await owner.attach("s", binding=HOME)
            await nodes["vpn-2"].attach("s", binding=AWAY, timeout_ms=PATIENCE_MS)
            assert heard == [("s", 1, "MIGRATION")]
            for session_id, caller in (("t", owner), ("u", owner.asked_by("alice"))):
                session = await owner.attach(session_id, binding=HOME)
                with pytest.raises(Rejected):
                    await owner.asked_by("alice").detach(session_id, expected_version=99)
                assert owner.owns(session_id)  # What is refused has no effect.
                await caller.terminate(session_id, expected_version=session.state_version)
            assert heard[1:] == [("u", 1, "POLICY")]

    asyncio.run(main())


async def refusal(node: Node, **arguments: Any) -> Rejected:
    with pytest.raises(Rejected) as refused:
        await node.attach("s", binding=AWAY, **arguments)
    return refused.value


def test_what_speaks_against_a_move_is_found_before_the_release() -> None:
    """The session is not interrupted at its owner. The refusal names the owner, and when to try again."""

    async def main() -> None:
        async with local_cluster(3) as nodes:
            session = await nodes["vpn-1"].attach("s", binding=HOME, nonce=5)
            heard: list[Session] = []
            nodes["vpn-1"].on_release(heard.append)
            recent = await refusal(nodes["vpn-2"])
            assert (recent.reason, recent.owner) == (Reason.OWNERSHIP_CONFLICT, "vpn-1")
            assert recent.retry_after_ms is not None and 0 < recent.retry_after_ms <= core.STAYS_MS
            assert (await refusal(nodes["vpn-2"], nonce=5)).reason is Reason.REPLAY_DETECTED
            runtime = nodes["vpn-1"]._runtime
            asked = await nodes["vpn-1"]._bridge.run(hand_over(runtime, "s", "vpn-2", 5))
            assert asked.reason == Reason.REPLAY_DETECTED  # The node that asks may not know the newest nonce yet.
            while [row["live"] for row in nodes["vpn-2"].status()["nodes"]] != [True] * 3:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.005)
            await nodes["vpn-2"].drain()
            assert (await refusal(nodes["vpn-2"], nonce=6)).reason is Reason.NODE_NOT_LIVE
            assert not heard and await nodes["vpn-1"].get("s") == session and nodes["vpn-1"].owns("s")

    asyncio.run(main())


def test_a_session_that_is_not_released_stays_with_its_owner() -> None:
    """The caller hears why."""

    async def main() -> None:
        async with local_cluster(3) as nodes:
            await nodes["vpn-1"].attach("s", binding=HOME)

            def fail(session: Session) -> None:
                raise OSError("the device is busy")

            nodes["vpn-1"].on_release(fail)
            refused = await refusal(nodes["vpn-2"], nonce=1)
            assert (refused.reason, refused.owner) == (Reason.OWNERSHIP_CONFLICT, "vpn-1")
            assert "the device is busy" in refused.detail and refused.retry_after_ms
            assert nodes["vpn-1"].owns("s")

    asyncio.run(main())


def test_a_lost_owner_keeps_the_session_until_its_lease_has_ended() -> None:
    """A caller with little time is told how long that takes. One with more time gets the session."""

    async def main() -> None:
        async with local_cluster(3) as nodes:
            await nodes["vpn-1"].attach("s", binding=HOME)
            nodes["vpn-1"].isolate({"vpn-2", "vpn-3"})
            for node_id in ("vpn-2", "vpn-3"):
                nodes[node_id].isolate({"vpn-1"})
                await nodes[node_id].wait_ready(PATIENCE_MS)
            refused = await refusal(nodes["vpn-2"], timeout_ms=100)
            assert (refused.reason, refused.owner) == (Reason.OWNER_STILL_LIVE, "vpn-1")
            assert refused.retry_after_ms is not None and refused.retry_after_ms > 0
            session = await nodes["vpn-2"].attach("s", binding=AWAY, timeout_ms=PATIENCE_MS)
            assert session.owner == "vpn-2" and nodes["vpn-2"].owns("s") and not nodes["vpn-1"].owns("s")

    asyncio.run(main())


def test_a_call_that_fails_halfway_does_not_say_that_nothing_has_happened(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a nonce the session is created first and bound afterwards. The node begins to stop in between."""

    async def main() -> None:
        async with local_cluster(1) as nodes:
            node = nodes["vpn-1"]
            create, runtime = node.create, node._runtime

            async def create_and_stop(*arguments: Any, **more: Any) -> Session:
                session = await create(*arguments, **more)
                runtime.core.stop_taking()
                return session

            monkeypatch.setattr(node, "create", create_and_stop)
            with pytest.raises(OutcomeUnknown) as unknown:
                await node.attach("s", binding=HOME, nonce=1)
            assert (unknown.value.session_id, unknown.value.reason) == ("s", Reason.NODE_STOPPING)
            assert node.outcome(unknown.value.op_id) is None
            assert (await node.get("s", consistency="local")).state is SessionState.RECOVERING

    asyncio.run(main())


@pytest.mark.plain
def test_a_client_that_two_nodes_hear_ends_up_at_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both ask again and again. Whatever they are told, only one of them acts."""
    monkeypatch.setattr(core, "STAYS_MS", 0)

    async def main() -> None:
        async with local_cluster(3) as nodes:
            for turn in range(5):
                calls = (nodes[node_id].attach("s", binding=HOME, nonce=turn + 1) for node_id in ("vpn-1", "vpn-2"))
                results = await asyncio.gather(*calls, return_exceptions=True)
                assert any(isinstance(result, Session) for result in results)
                assert [nodes[node_id].owns("s") for node_id in ("vpn-1", "vpn-2")].count(True) == 1

    asyncio.run(main())


def test_a_client_of_the_api_hears_when_to_try_again() -> None:
    """The refusal is the same as at the node."""
    told = Rejected(Reason.OWNERSHIP_CONFLICT, owner="vpn-1", retry_after_ms=1_500)
    with pytest.raises(Rejected) as heard:
        raise_outcome("unix:api.sock", 409, told.as_dict())
    assert (heard.value.owner, heard.value.retry_after_ms) == ("vpn-1", 1_500)
