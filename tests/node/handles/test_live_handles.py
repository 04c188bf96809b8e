"""`host.handles` shows exactly the live handles that the program has been given."""

import asyncio
from collections.abc import Mapping

import pytest

from raftstore.testing.waiting import until
from tests.node.handles.rig import address, both_hosts, servers
from tests.support.interfaces import done, opened

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.parametrize("name", ["SessionHost", "BlockingSessionHost", "WorkerHost", "BlockingWorkerHost"])
async def test_each_host_shows_its_live_handles(name):
    async with opened(name) as host:
        handles = host.handles
        assert isinstance(handles, Mapping) and not handles and not hasattr(handles, "__setitem__")
        alice, bob = [await done(host.login(one, binding=address())) for one in ("alice", "bob")]
        assert handles and handles == {"alice": alice, "bob": bob}
        again = await done(host.reconnect(await done(host.get("alice")), binding=address(), counter=1))
        await done(bob.close())
        assert (list(handles), len(handles), handles["alice"]) == (["alice"], 1, again)
        assert "bob" not in handles and handles.get("bob") is None
    assert not handles


@both_hosts
async def test_a_handle_follows_its_session_to_another_host(is_worker):
    async with servers(is_worker=is_worker, reaches_clients=True) as (old, new, other):
        await old.login()
        await old.node.migrate("alice", expected_version=1, to=new.id)
        arrived = await new.arrival()
        assert [server.host.handles for server in (old, new, other)] == [{}, {"alice": arrived}, {}]


@both_hosts
async def test_a_loop_over_the_items_outlasts_the_end_of_handles(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handles = [await server.login(name) for name in "abc"]
        visited = []
        for session_id, _ in server.host.handles.items():
            await asyncio.gather(*(handle.close() for handle in handles))
            visited.append(session_id)
        assert visited == ["a", "b", "c"] and not server.host.handles


@both_hosts
@pytest.mark.parametrize("keep_alive", [None, True])
async def test_the_mapping_is_no_reference_to_a_handle(is_worker, keep_alive):
    settings, ends = {"sessions": {"ttl_default_ms": 2_000}}, []
    options = {"keep_alive": keep_alive, "on_release": lambda handle: ends.append(handle.reason)}
    async with servers(1, is_worker=is_worker, settings=settings, **options) as (server,):
        handles = server.host.handles
        await server.login()
        assert list(handles) == ["alice"]
        await asyncio.sleep(6)
        await until(lambda: keep_alive or ends)
        assert (list(handles), ends) == ((["alice"], []) if keep_alive else ([], ["TTL_EXPIRED"]))
