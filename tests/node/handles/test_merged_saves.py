"""Saves that wait for a commit are merged, so that they cannot starve their handle."""

import asyncio
from contextlib import suppress

import pytest

from raftstore import OutcomeUnknown, Reason, Rejected, Unavailable
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import held
from tests.node.handles.rig import PATIENCE_MS, both_hosts, refusal_of, rejections, servers

pytestmark = pytest.mark.usefixtures("without_tls")


def queue_of(server):
    return server.node._runtime.registry.index.live["alice"].queue


async def start_saves(server, handle, *values, timeout_ms=PATIENCE_MS):
    """Return when the node has all these saves."""
    before = 0 if queue_of(server) is None else queue_of(server).saves
    tasks = [asyncio.create_task(handle.save(value, timeout_ms=timeout_ms)) for value in values]
    await until(lambda: queue_of(server) is not None and queue_of(server).saves == before + len(values))
    return tasks


@both_hosts
async def test_the_next_commit_carries_the_newest_value_and_answers_the_others(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        with held(server, ops.set_value) as commits:
            first, *waiting = await start_saves(server, handle, b"1", b"2", b"3", b"4")
            await commits.let_through()
            await first
            await commits.wait()
            assert commits.sent == [b"1", b"4"] and not any(save.done() for save in waiting)
        await asyncio.gather(*waiting)
        assert handle.value == (await server.host.get("alice")).value == b"4"


@both_hosts
async def test_the_newest_remaining_save_follows_one_that_was_refused(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        with held(server, ops.set_value) as commits:
            *others, newest = await start_saves(server, handle, b"1", b"2", b"3", b"4")
            await commits.let_through()
            await commits.refuse()
            await commits.let_through()
        with pytest.raises(Unavailable):
            await newest
        await asyncio.gather(*others)
        assert commits.sent == [b"1", b"4", b"3"]


async def test_a_newer_save_supersedes_those_that_a_refusal_has_left():
    async with servers(1) as (server,):
        handle = await server.login()
        with held(server, ops.set_value) as commits:
            first, left, refused = await start_saves(server, handle, b"1", b"2", b"3")
            await commits.let_through()
            await first
            await commits.wait()
            (newer,) = await start_saves(server, handle, b"4")
            await commits.refuse()
            await commits.let_through()
        await asyncio.gather(left, newer)
        with pytest.raises(Unavailable):
            await refused
        assert commits.sent == [b"1", b"3", b"4"]


@pytest.mark.parametrize(("is_sent", "stored"), [(False, b"2"), (True, b"3")])
async def test_a_cancelled_save_is_stored_only_if_it_was_sent_and_fails_no_other(is_sent, stored):
    async with servers(1) as (server,):
        handle = await server.login()
        with held(server, ops.set_value) as commits:
            first, second, newest = await start_saves(server, handle, b"1", b"2", b"3")
            if is_sent:
                await commits.let_through()
                await first
                await commits.wait()
            before = queue_of(server).saves
            newest.cancel()
            await until(lambda: queue_of(server).saves < before)
        await asyncio.gather(first, second)
        assert (await server.host.get("alice")).value == stored


@both_hosts
async def test_no_older_save_follows_one_whose_outcome_is_unknown(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        with held(server, ops.set_value) as commits:
            first, *waiting = await start_saves(server, handle, b"1", b"2", b"3")
            await commits.let_through()
            await first
            await commits.time_out()
            results = await asyncio.gather(*waiting, return_exceptions=True)
            assert [type(result) for result in results] == [OutcomeUnknown] * 2
            assert commits.sent == [b"1", b"3"]


@both_hosts
async def test_a_save_that_times_out_while_it_waits_is_never_stored(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        with held(server, ops.set_value):
            (first,) = await start_saves(server, handle, b"1")
            with pytest.raises((Unavailable, OutcomeUnknown)):  # A worker may give up on a busy node first.
                await handle.save(b"2", timeout_ms=50)
            await until(lambda: queue_of(server).saves == 1)
        await first
        await handle.close()
        assert (await server.host.get("alice")).value == b"1"


@both_hosts
async def test_a_renewal_and_a_logout_wait_for_two_commits_of_saves_at_most(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login(ttl_ms=PATIENCE_MS)
        registry = server.node._runtime.registry
        with held(server, ops.set_value) as commits:
            saves = await start_saves(server, handle, b"1", b"2", b"3")
            renew = registry.writes.renew(registry.index.live["alice"], 2 * PATIENCE_MS)
            renewal = asyncio.create_task(server.node._bridge.run(renew))
            saves += await start_saves(server, handle, b"4", b"5")
            logout = asyncio.create_task(handle.logout(timeout_ms=PATIENCE_MS))
            await until(lambda: registry.index.newest("alice").is_leaving)
            await commits.let_through()
            await commits.let_through()
            await until(lambda: logout.done() or commits.tickets)
            assert commits.sent == [b"1", b"5"]
        await asyncio.gather(*saves, renewal, logout)
        assert await refusal_of(server.host.get("alice")) is Reason.SESSION_TERMINATED


@pytest.mark.parametrize("has_waited", [False, True])
async def test_a_save_that_has_lost_a_race_is_not_retried_ahead_of_a_newer_one(has_waited):
    async with servers(1) as (server,):
        handle = await server.login()
        with held(server, ops.set_value) as commits:
            late, *losers = await start_saves(server, handle, b"1", *[b"2"] * has_waited)
            await commits.time_out()
            with pytest.raises(OutcomeUnknown):
                await late
            losers = losers or await start_saves(server, handle, b"2")
            await until(lambda: len(commits.tickets) == 2)
            newer = await start_saves(server, handle, b"3")
            for _ in range(3):
                await commits.let_through()
            assert commits.sent == [b"1", b"2", b"3"]
        await asyncio.gather(*losers, *newer)
        assert handle.value == b"3"


@pytest.mark.parametrize("call", ["reconnect", "login"])
@pytest.mark.parametrize("is_elsewhere", [False, True], ids=["here", "elsewhere"])
@both_hosts
async def test_steady_saves_do_not_starve_the_call_that_replaces_their_handle(is_worker, is_elsewhere, call):
    savers = []

    async def save_steadily(handle):
        with suppress(Rejected):
            while handle:
                await handle.save(b"again", timeout_ms=PATIENCE_MS)

    def serve(handle):  # With several calls, one is always in flight.
        savers.extend(asyncio.create_task(save_steadily(handle)) for _ in range(3))

    async with servers(is_worker=is_worker, on_arrival=serve) as (first, second, _):
        old = await first.login()
        serve(old)
        await until(lambda: old.value == b"again")
        before = rejections(first.node)
        server = second if is_elsewhere else first
        new = await (server.reconnect(counter=1) if call == "reconnect" else server.login())
        await asyncio.gather(*savers)
        assert new and len(savers) == 3
        assert rejections(first.node) <= before + 1  # The last save may lose the race.
