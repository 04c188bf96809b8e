"""Several nodes ask one owner for releases, and none of them spoils what another one has asked for."""

import asyncio
from unittest.mock import patch

import pytest

from raftstore import Reason
from raftstore.core.hand_over_messages import OFFER_MS, HandOverRequest, Released
from raftstore.node.moves import hand_over as hand_over_owner
from raftstore.node.serving.departures import Cause, Phase
from tests.node.asking import ask_owner
from tests.node.handles.rig import CALM, servers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_tls")]

OFFER_S = OFFER_MS / 1_000
MOMENT_S = 0.1


def ask(server, owner, session_id="alice", **fields):
    return asyncio.create_task(ask_owner(owner.node, server.id, session_id, **fields))


def withdraw(server, owner, number):
    request, core = HandOverRequest("alice", number=number), server.node._runtime.core
    server.node._call(lambda _: core.run_and_send(lambda: core.exchange.withdraw_hand_over(owner.id, request)))


async def is_kept_after(seconds, owner):
    """Return whether the owner has voided its release of the first version by then."""
    await asyncio.sleep(seconds)
    return (await owner.node.get("alice")).state_version > 1


def queue_requests(owner, session_id="alice"):
    """Occupy the session as a call at the owner does. Returns the function that lets the requests proceed."""
    assert owner.node._call(lambda runtime: runtime.session_locks.take_if_free(session_id))
    return lambda: owner.node._call(lambda runtime: runtime.session_locks.give_back(session_id))


async def test_a_release_that_nobody_takes_is_kept_when_its_time_is_up():
    async with servers() as (old, new, _):
        await old.login()
        await ask(new, old)
        assert not await is_kept_after(OFFER_S - 2 * MOMENT_S, old)
        assert await is_kept_after(4 * MOMENT_S, old)


async def test_a_release_is_kept_only_when_its_last_taker_has_withdrawn():
    async with servers() as (old, *takers):
        await old.login()
        for taker in takers:
            await ask(taker, old, number=1)
        kept = []
        for taker in takers:
            withdraw(taker, old, 1)
            kept.append(await is_kept_after(MOMENT_S, old))
        assert kept == [False, True]


async def test_the_withdrawal_of_an_earlier_request_does_not_void_a_later_one():
    async with servers() as (old, new, _):
        await old.login()
        await ask(new, old, number=1)
        await ask(new, old, number=2)
        withdraw(new, old, 1)
        assert not await is_kept_after(MOMENT_S, old)
        withdraw(new, old, 2)
        assert await is_kept_after(MOMENT_S, old)


@pytest.mark.parametrize(
    ("reasons", "heard"), [(("QUOTA", None), "MOVED"), ((None, "QUOTA"), "MOVED"), (("QUOTA", "BANNED"), "QUOTA")]
)
async def test_a_handle_hears_of_an_end_only_if_nobody_wants_to_serve_its_session(reasons, heard):
    """Otherwise the program might discard the state that the next handle needs."""
    async with servers() as (old, *others):
        handle = await old.login()
        proceed = queue_requests(old)
        requests = [ask(other, old, end_reason=reason) for other, reason in zip(others, reasons, strict=True)]
        await asyncio.sleep(MOMENT_S)
        proceed()
        assert all(isinstance(response, Released) for response in await asyncio.gather(*requests))
        assert handle.reason == heard


@pytest.mark.parametrize("lefts_ms", [(1_000, 9_000), (9_000, 1_000)], ids=str)
async def test_a_request_that_expires_behind_another_release_takes_no_other_with_it(lefts_ms):
    async with servers() as (old, *others):
        await old.login()
        runtime = old.node._runtime

        async def release_for_another_call():
            other = runtime.departures.queue("alice", Cause.MIGRATION)
            other.phase = Phase.RELEASING  # It stands in the way, but leaves the handle live.
            await asyncio.sleep(1.5)
            runtime.departures.finish(other)

        proceed = queue_requests(old)
        earlier = asyncio.create_task(old.node._bridge.run(release_for_another_call()))
        now_ms = runtime.core.cluster_clock.now_ms()
        requests = {
            left_ms: ask(other, old, deadline_ms=now_ms + left_ms)
            for other, left_ms in zip(others, lefts_ms, strict=True)
        }
        await asyncio.sleep(MOMENT_S)
        proceed()
        await asyncio.gather(earlier, *requests.values())
        assert isinstance(requests[9_000].result(), Released)


async def test_releases_count_toward_the_limit_until_they_are_taken_or_kept(monkeypatch):
    monkeypatch.setattr(hand_over_owner, "HAND_OVERS_MAX", 3)
    async with servers() as (old, new, _):
        handles = [await old.login(name) for name in "abcd"]
        *released, refused = [await ask(new, old, name) for name in "abcd"]
        assert all(isinstance(response, Released) for response in released)
        assert refused.reason == Reason.OVERLOADED and handles[-1]
        await asyncio.sleep(OFFER_S + MOMENT_S)
        assert isinstance(await ask(new, old, "d"), Released)


@pytest.mark.parametrize("queued", [0, 1, 2])
async def test_a_stop_waits_for_as_long_as_a_release_may_be_taken(queued, monkeypatch):
    monkeypatch.setattr(hand_over_owner, "HAND_OVER_LOCK_WAIT_MAX_S", OFFER_S - 3 * MOMENT_S)
    async with servers(settings={"timing": CALM | {"op_timeout_ms": 1_000}}) as (old, new, _):
        others = [await old.login(f"user-{number}") for number in range(queued)]
        await old.login(policy="terminate")
        await ask(new, old)
        for handle in others:
            queue_requests(old, handle.session_id)
        requests = [ask(new, old, handle.session_id) for handle in others]
        await asyncio.sleep(MOMENT_S)
        stop = asyncio.create_task(old.node.stop())
        await asyncio.sleep(OFFER_S - 3 * MOMENT_S)
        assert (await new.node.get("alice")).state_version == 1 and not stop.done()
        await asyncio.gather(stop, *requests)


@pytest.mark.parametrize(("left_ms", "for_release_s"), [(400, 0.3), (4_000, 3), (9_000, 8)])
async def test_a_release_must_end_early_enough_for_the_take(left_ms, for_release_s):
    async with servers(on_release=lambda _: None) as (old, new, _):
        await old.login()
        runtime = old.node._runtime
        with patch.object(runtime.application, "room_to_release", wraps=runtime.application.room_to_release) as room:
            assert isinstance(await ask(new, old, deadline_ms=runtime.core.cluster_clock.now_ms() + left_ms), Released)
        room.assert_called_once_with("alice", pytest.approx(for_release_s, abs=0.05))
