"""A `get` that a worker has held for long is refused if, and only if, its client has connected in the meantime."""

import asyncio

import pytest

from raftstore import Reason, Unavailable
from raftstore.host.worker import calls
from tests.node.handles.rig import servers

pytestmark = pytest.mark.usefixtures("without_tls")

LONG_S = calls.WORKER_BIND_WAIT_MS / 1_000 + 1


async def held_get(server, held_s, meanwhile):
    """Return the result of a `get` that has had no turn for this long. `meanwhile` is awaited early in that time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(calls, "WORKER_READS_SENT_MAX", 0)
        read = asyncio.create_task(server.host.get("alice"))
        await asyncio.sleep(0.1)
        await meanwhile
        await asyncio.sleep(held_s)
    await server.login("bob")  # Its answer lets the worker look at its lines again.
    return await read


@pytest.mark.parametrize("how", ["roams", "reconnects at its owner", "logs in again"])
async def test_it_is_refused_if_the_client_has_connected_since(how):
    async with servers(is_worker=True) as (busy, owner, other):
        session = (await owner.login()).session
        if how == "logs in again":
            connect = other.login()
        else:
            connect = (other if how == "roams" else owner).host.reconnect(session, binding=session.binding, token=b"2")
        with pytest.raises(Unavailable, match="has connected in the meantime") as refusal:
            await held_get(busy, LONG_S, connect)
        assert refusal.value.reason is Reason.OVERLOADED
        assert await busy.reconnect(token=b"3")


async def test_a_client_that_is_still_waiting_gets_its_turn_although_its_session_was_saved_and_has_arrived_elsewhere():
    async def save_and_move():
        await handle.save(b"saved")
        await owner.node.migrate("alice", expected_version=handle.session.state_version, to=other.id)
        await other.arrival()

    async with servers(is_worker=True, reaches_clients=True) as (busy, owner, other):
        handle = await owner.login()
        await asyncio.sleep(1)
        assert (await held_get(busy, LONG_S, save_and_move())).owner == other.id


async def test_a_read_that_was_held_briefly_is_answered():
    async with servers(is_worker=True) as (busy, owner, _):
        assert (await held_get(busy, 1, owner.login())).owner == owner.id
