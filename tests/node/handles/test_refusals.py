"""A login or reconnect that may have ended the client's handle is not refused. Its outcome is unknown."""

import asyncio

import pytest

from raftstore import OutcomeUnknown, Reason
from raftstore.core.hand_over_messages import Declined
from raftstore.host.slots import SLOT_RESERVE_MS
from raftstore.protocol import ops
from raftstore.system.clock import SystemClock
from tests.node.handles.held_commits import held
from tests.node.handles.rig import LONG_DEADLINE, both_hosts, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")
both_calls = pytest.mark.parametrize("way", ["login", "reconnect"])
REASON_OF = {"login": "NEW_LOGIN", "reconnect": "MOVED"}


def connect(server, way, **options):
    return server.login(**options) if way == "login" else server.reconnect(counter=1, **options)


@both_hosts
@both_calls
async def test_a_release_that_outlasts_the_call(way, is_worker):
    async with servers(on_release=lambda _: asyncio.sleep(1.5), is_worker=is_worker) as (owner, other, _):
        handle = await owner.login()
        with pytest.raises(OutcomeUnknown):
            await connect(other, way, timeout_ms=1_000)
        assert handle.reason == REASON_OF[way]


@both_calls
async def test_an_owner_needs_no_leader_to_finish_its_release(way):
    async def on_release(_):
        owner.node.isolate({leader.id})
        await asyncio.sleep(2)

    async with servers(on_release=on_release, settings=LONG_DEADLINE) as (owner, other, leader):
        handle = await owner.login()
        assert await connect(other, way, timeout_ms=4_000)
        assert handle.reason == REASON_OF[way]


@pytest.mark.parametrize("on_release", [None, lambda _: None], ids=["without on_release", "with on_release"])
async def test_a_login_at_the_owner_that_cannot_end_the_previous_life(on_release):
    async with servers(1, on_release=on_release) as (server,):
        handle = await server.login()
        with held(server, ops.terminate) as commits:
            login = asyncio.create_task(server.login())
            await commits.refuse()
            with pytest.raises(OutcomeUnknown, match="OVERLOADED"):
                await login
        assert handle.reason == "NEW_LOGIN"


@both_calls
async def test_an_owner_that_declines_is_not_asked_again_with_little_time_left(way, monkeypatch):
    left_ms = []

    def decline(node, asker):
        left_ms.append(asker.request.deadline_ms - node.core.cluster_clock.now_ms())
        return Declined(Reason.SESSION_FROZEN, "it is busy")

    monkeypatch.setattr("raftstore.node.moves.hand_over._why_kept", decline)
    async with servers() as (owner, other, _):
        handle = await owner.login()
        assert await refusal_of(connect(other, way, timeout_ms=5_000)) is Reason.OWNER_STILL_LIVE
        assert handle and len(left_ms) > 1 and min(left_ms) > 0.9 * SLOT_RESERVE_MS


async def test_clients_can_leave_a_node_whose_peers_were_paused_without_noticing(monkeypatch):
    """To the peers nothing has happened, so this node's clock gets the extra minute."""
    ahead, now_ns = set(), SystemClock.now_ns
    monkeypatch.setattr(SystemClock, "now_ns", lambda clock=None: now_ns() + 60 * 10**9 * (clock in ahead))
    async with servers() as (owner, _, leader):
        assert owner.node._runtime.clock is not leader.node._runtime.clock
        ahead.add(owner.node._runtime.clock)
        await asyncio.sleep(10)
        await owner.login()
        assert await leader.reconnect(counter=1)
