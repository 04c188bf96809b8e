"""The table of a departure's phases, and what holds for a departure whatever its cause."""

import asyncio
import sys
from contextlib import suppress
from unittest.mock import Mock, patch

import pytest

from raftstore import OutcomeUnknown, Reason, Rejected, SessionHost, SessionState, Unavailable
from raftstore.core.hand_over_messages import HandOverRequest
from raftstore.local import LocalNode
from raftstore.node.serving.departures import ALLOWS, NEXT, Act, Cause, Departures, Phase
from raftstore.testing.waiting import until
from tests.node.handles.rig import address, both_hosts, servers
from tests.node.one_node import config_in

pytestmark = pytest.mark.usefixtures("without_tls")

SHORT_TTL = {"sessions": {"ttl_default_ms": 3_000}}


def reachable(phase):
    return {phase}.union(*(reachable(later) for later in NEXT[phase] if phase is not Phase.UNRELEASED))


def test_each_phase_has_its_rows_and_can_be_reached():
    assert set(ALLOWS) == set(NEXT) == reachable(Phase.QUEUED) == set(Phase)


def test_a_session_is_served_only_before_its_departure_or_after_it():
    assert {phase for phase in Phase if Act.SERVE in ALLOWS[phase]} == {Phase.QUEUED, Phase.OVER}


def test_only_a_release_leads_to_a_proposal_or_an_offer():
    before = {phase for phase in Phase if {Phase.PROPOSED, Phase.OFFERED} & set(NEXT[phase])}
    assert before == {Phase.RELEASING, Phase.HANDING_OVER}


def test_another_thread_sees_a_departure_while_its_neighbor_finishes():
    departures = Departures(Mock())
    close, neighbor = departures.queue("alice", Cause.CLOSE), departures.queue("alice", Cause.END)
    departures.begin(close, "DETACHED", Mock())
    seen, previous = set(), sys.gettrace()

    def between_lines(*_):
        seen.add(departures.forbidding("alice", Act.SERVE))
        return between_lines

    sys.settrace(between_lines)
    try:
        departures.finish(neighbor)
    finally:
        sys.settrace(previous)
    assert seen == {close}


def ask_and_watch(runtime, asker_id):
    """Return the hand-over's phase after the step that reads the request, and the tasks that the step has created."""
    loop = asyncio.get_running_loop()
    with patch.object(loop, "create_task", wraps=loop.create_task) as create_task:
        runtime.hand_overs.on_request(asker_id, HandOverRequest("alice", is_certain=True), lambda _: None)
    return runtime.departures.find("alice", Cause.HAND_OVER).phase, create_task.call_count


async def test_a_hand_over_with_nothing_to_wait_for_is_offered_at_once():
    async with servers() as (old, new, _):
        handle = await old.login()
        assert old.node._call(lambda runtime: ask_and_watch(runtime, new.id)) == (Phase.OFFERED, 0)
        assert handle.reason == "MOVED"


async def test_a_worker_without_on_release_must_still_confirm():
    async with servers(is_worker=True) as (old, new, _):
        handle = await old.login()
        phase, _ = old.node._call(lambda runtime: ask_and_watch(runtime, new.id))
        assert phase is Phase.HANDING_OVER
        await until(lambda: handle.reason == "MOVED")


async def cancelled(call):
    with suppress(TimeoutError):
        async with asyncio.timeout(0.2):
            await call


CALLS = {
    "end at the owner": lambda old, new: old.host.end("alice"),
    "end elsewhere": lambda old, new: new.host.end("alice"),
    "cancelled end": lambda old, new: cancelled(old.host.end("alice")),
    "login": lambda old, new: old.login(),
    "reconnect at the owner": lambda old, new: old.reconnect(counter=1),
    "roam": lambda old, new: new.reconnect(counter=1),
}


@both_hosts
@pytest.mark.parametrize("call", CALLS)
async def test_a_session_is_renewed_during_its_release(call, is_worker):
    has_expired = []

    async def on_release(handle):
        if not has_expired:
            await asyncio.sleep(2.5)
            has_expired.append((await old.node.get("alice")).state is SessionState.TERMINATED)
            has_expired.append(old.node._runtime.core.cluster_clock.now_ms() > expiry_of(old))

    async with servers(settings=SHORT_TTL, is_worker=is_worker, on_release=on_release) as (old, new, _):
        handle = await old.login()
        await asyncio.sleep(1.3)  # The renewal is almost due.
        await CALLS[call](old, new)
        await until(lambda: has_expired)
        assert not handle and not any(has_expired)


def expiry_of(server):
    return server.node._runtime.machine.sessions["alice"].expires_at_ms


async def test_a_handle_whose_release_has_failed_is_not_renewed():
    def on_release(handle):
        raise RuntimeError("not now")

    async with servers(settings=SHORT_TTL, on_release=on_release) as (old, *_):
        handle = await old.login()
        with pytest.raises(Unavailable):
            await old.host.end("alice")
        await asyncio.sleep(2.5)
        assert expiry_of(old) == handle.session.expires_at_ms


async def test_a_stop_renews_a_session_again_that_nobody_has_taken():
    async def on_release(handle):
        await asyncio.sleep(2.5 if handle.session_id == "slow" else 0)

    async with servers(settings=SHORT_TTL, on_release=on_release) as (old, new, _):
        handles = [await old.login(), await old.login("slow")]
        await asyncio.sleep(1)
        stopping = asyncio.create_task(old.node.stop())
        await asyncio.sleep(0.3)  # The renewal falls due during the offer.
        assert not any(handles)
        old.node._call(lambda runtime: ask_and_watch(runtime, new.id))
        await stopping
        assert (await new.node.get("alice")).state is not SessionState.TERMINATED


async def test_the_renewals_end_with_the_stop(tmp_path):
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=False) as node:
        host = SessionHost(node, on_release=lambda _: None, release_veto=False, keep_alive=True, ttl_ms=3_000)
        handle = await host.login("alice", binding=address())
    with patch.object(node._runtime.registry.writes, "renew") as renew:
        await asyncio.sleep(3)
    assert handle.reason == Reason.NODE_STOPPING and not renew.called


async def slow_release(_):
    await asyncio.sleep(2.2)


@both_hosts
async def test_the_retry_of_an_attach_that_was_too_short_gets_the_session(is_worker):
    async with servers(is_worker=is_worker, reaches_clients=True, on_release=slow_release) as (old, new, _):
        await old.login()
        with pytest.raises(Rejected) as refusal:
            await new.node.attach("alice", binding=address(), nonce=1, timeout_ms=2_000, create=False)
        assert refusal.value.reason is Reason.OWNER_STILL_LIVE
        await asyncio.sleep(refusal.value.retry_after_ms / 1_000)
        session = await new.node.attach("alice", binding=address(), nonce=1, timeout_ms=2_000, create=False)
        assert session.owner == new.id and not old.arrived


async def test_the_retry_of_a_reconnect_that_was_too_short_gets_the_session():
    async with servers(reaches_clients=True, on_release=slow_release) as (old, new, _):
        await old.login()
        with pytest.raises(OutcomeUnknown):
            await new.reconnect(counter=1, timeout_ms=2_000)
        await asyncio.sleep(1)
        assert await new.reconnect(counter=1, timeout_ms=2_000)
        assert not old.arrived


async def test_an_owner_serves_again_if_a_call_that_was_too_short_is_not_repeated():
    async with servers(reaches_clients=True, on_release=slow_release) as (old, new, _):
        await old.login()
        with pytest.raises(Rejected):
            await new.node.attach("alice", binding=address(), nonce=1, timeout_ms=2_000, create=False)
        assert await old.arrival()
