"""A handle records its client's new address, and stays live."""

import asyncio

import pytest

from raftstore import InvalidArgument, OutcomeUnknown, Reason, Rejected, SessionState, Unavailable
from raftstore.members import HOLD_VARIABLE
from raftstore.node.workers.link import WorkerLink
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import delayed, held
from tests.node.handles.rig import PATIENCE_MS, address, both_hosts, is_in_state, refusal_of, rejections, servers

pytestmark = pytest.mark.usefixtures("without_tls")


async def start(server, *calls):
    """Return when the node has all these saves and rebinds."""
    entry = server.node._runtime.registry.index.live["alice"]
    before = 0 if entry.queue is None else entry.queue.saves
    tasks = [asyncio.create_task(call) for call in calls]
    await until(lambda: entry.queue is not None and entry.queue.saves == before + len(calls))
    return tasks


async def rebind_unnoticed(server, handle, binding):
    """Commit a rebind after its caller has heard that the outcome is unknown."""
    with held(server, ops.rebind) as commits:
        call = asyncio.create_task(handle.rebind(binding))
        await commits.time_out()
        with pytest.raises(OutcomeUnknown):
            await call
        commits.commit_for_nobody()
    await until(lambda: server.node._runtime.machine.sessions["alice"].binding == "\n".join(binding))


@both_hosts
async def test_a_rebind_changes_only_the_binding(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle, moved = await server.login(value=b"key"), address()
        before = handle.session
        await handle.rebind(moved)
        after = before._replace(state_version=before.state_version + 1, binding=moved, last_binding=moved)
        assert handle and (handle.binding, handle.epoch, handle.value) == (moved, before.epoch, b"key")
        assert handle.session == await server.host.get("alice") == after
        assert [one.binding async for one in server.host.sessions()] == [moved]


@both_hosts
async def test_a_rebind_to_the_same_address_writes_nothing(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle, moved = await server.login(), address()
        version = handle.session.state_version
        await asyncio.gather(*(handle.rebind(moved) for _ in range(5)))
        assert (await server.host.get("alice")).state_version == version + 1


async def test_a_rebind_back_outdates_one_whose_outcome_is_unknown():
    async with servers(1) as (server,):
        handle = await server.login()
        first = handle.binding
        with held(server, ops.rebind) as commits:
            away = asyncio.create_task(handle.rebind(address()))
            await commits.time_out()
            await asyncio.wait([away])
            late = commits.tickets.pop()
        await handle.rebind(first)
        assert isinstance(away.exception(), OutcomeUnknown)
        assert handle.session.state_version > late.request.field("expected_version")


@both_hosts
async def test_a_rebind_spends_no_proof_and_keeps_the_counter(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()
        await (await server.reconnect(counter=5)).rebind(address())
        assert await refusal_of(server.reconnect(counter=5)) is Reason.REPLAY_DETECTED
        assert await server.reconnect(counter=6)


@both_hosts
@pytest.mark.parametrize("is_roam", [False, True])
@pytest.mark.parametrize("proof", [{"counter": 1}, {"token": b"once"}], ids=["counter", "token"])
async def test_a_reconnect_does_not_lose_to_a_rebind_after_its_get(is_worker, is_roam, proof):
    async with servers(is_worker=is_worker) as (owner, other, _):
        handle, host = await owner.login(), (other if is_roam else owner).host
        session = await host.get("alice")
        await handle.rebind(address())
        assert await host.reconnect(session, binding=address(), if_unchanged=True, **proof)


@both_hosts
async def test_waiting_saves_and_rebinds_are_merged_separately_in_their_order(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle, (a, b, c) = await server.login(), (address() for _ in range(3))
        with held(server, ops.set_value, ops.rebind) as commits:
            calls = (handle.rebind(a), handle.rebind(b), handle.save(b"1"), handle.save(b"2"), handle.rebind(c))
            tasks = await start(server, *calls)
            for _ in range(3):
                await commits.let_through()
            await asyncio.gather(*tasks)
        assert commits.sent == [a, b"2", c]
        assert (handle.value, handle.binding) == (b"2", c)


async def test_a_stream_of_both_kinds_starves_neither():
    async with servers(1) as (server,):
        handle, (a, b) = await server.login(), (address(), address())
        with held(server, ops.set_value, ops.rebind) as commits:
            tasks = await start(server, handle.save(b"1"), handle.save(b"2"), handle.rebind(a))
            await commits.let_through()
            await tasks[0]
            tasks += await start(server, handle.save(b"3"), handle.rebind(b))
            for _ in range(4):
                await commits.let_through()
            await asyncio.gather(*tasks)
        assert commits.sent == [b"1", b"2", a, b"3", b]


async def test_a_refused_rebind_fails_no_save():
    async with servers(1) as (server,):
        handle = await server.login()
        with held(server, ops.set_value, ops.rebind) as commits:
            first, rebind, save = await start(server, handle.save(b"1"), handle.rebind(address()), handle.save(b"2"))
            await commits.let_through()
            await commits.refuse()
        await asyncio.gather(first, save)
        assert isinstance(rebind.exception(), Unavailable) and handle and handle.value == b"2"


@both_hosts
async def test_waiting_rebinds_precede_a_close(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle, last = await server.login(), address()
        with held(server, ops.rebind):
            tasks = await start(server, handle.rebind(address()), handle.rebind(last))
            closing = asyncio.create_task(handle.close())
            await handle.wait_ended()
        await asyncio.gather(*tasks, closing)
        session = await server.host.get("alice")
        assert (session.state, session.last_binding) == (SessionState.RECOVERING, last)


@both_hosts
async def test_an_ended_handle_cannot_rebind_even_inside_on_release(is_worker):
    refusals = []

    async def on_release(handle):
        refusals.append(await refusal_of(handle.rebind(address())))

    async with servers(1, is_worker=is_worker, on_release=on_release) as (server,):
        old = await server.login()
        new = await server.reconnect(counter=1)
        assert [*refusals, await refusal_of(old.rebind(address()))] == [Reason.OWNERSHIP_CONFLICT] * 2
        assert new and (await server.host.get("alice")).binding == new.binding


@both_hosts
async def test_a_rebind_in_flight_precedes_the_offer(is_worker):
    async with servers(is_worker=is_worker, on_release=lambda _: b"last") as (owner, other, _):
        handle = await owner.login()
        async with delayed(owner, ops.rebind, handle.rebind(address())) as in_flight:
            [waiting] = await start(owner, handle.rebind(address()))
            roam = asyncio.create_task(other.reconnect(counter=1))
            await handle.wait_ended()
            await asyncio.sleep(0.2)
            assert not roam.done()
        new = await roam
        assert (in_flight.result(), new.value) == (None, b"last")
        assert new.session.state_version == handle.session.state_version + 1
        assert isinstance(waiting.exception(), Rejected) and rejections(owner.node) == rejections(other.node) == 0


async def save(server, handle):
    await handle.save(b"next")
    assert handle.binding == (await server.host.get("alice")).binding


async def close(server, handle):
    await handle.close()
    await is_in_state(server, SessionState.RECOVERING)


async def logout(server, handle):
    await handle.logout()
    assert await refusal_of(server.host.get("alice")) is Reason.SESSION_TERMINATED


async def reconnect(server, _handle):
    assert (await server.reconnect(counter=1)).value == b"last"


@both_hosts
@pytest.mark.parametrize("is_noticed", [True, False])
@pytest.mark.parametrize("then", [save, close, logout, reconnect])
async def test_a_handle_recognizes_its_new_binding(is_worker, is_noticed, then):
    async with servers(1, is_worker=is_worker, on_release=lambda _: b"last") as (server,):
        handle = await server.login()
        await (handle.rebind(address()) if is_noticed else rebind_unnoticed(server, handle, address()))
        assert handle
        await then(server, handle)


async def test_a_binding_that_the_handle_has_left_is_no_longer_its_own():
    may_release = asyncio.Event()

    async def on_release(_):
        await may_release.wait()
        return b"last"

    async with servers(1, on_release=on_release) as (server,):
        handle = await server.login(value=b"first")
        first = handle.binding
        await handle.rebind(address())
        await server.node.reattach("alice", expected_version=handle.session.state_version, binding=first)
        may_release.set()
        await until(lambda: not server.node._runtime.registry.index.unreleased)
        assert (await server.host.get("alice")).value == b"first"


@both_hosts
async def test_a_session_arrives_with_its_newest_address(is_worker):
    async with servers(is_worker=is_worker, reaches_clients=True) as (owner, other, _):
        handle, moved = await owner.login(), address()
        await handle.rebind(moved)
        await owner.node.migrate("alice", expected_version=handle.session.state_version, to=other.id)
        assert (await other.arrival()).binding == moved


@both_hosts
async def test_an_invalid_binding_harms_nothing(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        for wrong in (None, "198.51.100.7:1", ("t", "udp", ""), ("t", "udp", "a\nb")):
            with pytest.raises(InvalidArgument, match=r"^binding"):
                await handle.rebind(wrong, timeout_ms=PATIENCE_MS)
        assert handle


async def check_refused_for_its_level(handle):
    before = handle.binding
    with pytest.raises(Unavailable, match="rebind needs protocol level 6") as refusal:
        await handle.rebind(address())
    assert refusal.value.reason is Reason.CHANGE_REFUSED
    await handle.save(b"next")
    assert handle and handle.binding == before


@both_hosts
async def test_below_level_6_it_is_refused_harmlessly(is_worker, monkeypatch):
    monkeypatch.setenv(HOLD_VARIABLE, "5")
    async with servers(1, is_worker=is_worker) as (server,):
        await check_refused_for_its_level(await server.login())


async def test_a_node_that_does_not_announce_it_gives_the_same_refusal(monkeypatch):
    hello = WorkerLink._hello
    monkeypatch.setattr(WorkerLink, "_hello", lambda *arguments: hello(*arguments) | {"takes_rebind": None})
    async with servers(1, is_worker=True) as (server,):
        await check_refused_for_its_level(await server.login())
