"""A session does not expire while it waits for its release. All times are those of the virtual clock."""

import asyncio

import pytest

from tests.node.handles.rig import both_hosts, servers

pytestmark = pytest.mark.usefixtures("without_tls")


def slowly(seconds):
    async def on_release(handle):
        await asyncio.sleep(seconds)
        return b"last"

    return on_release


@both_hosts
@pytest.mark.parametrize("leaves_by", ["drain", "hand-over"])
async def test_a_session_is_renewed_until_it_has_moved(is_worker, leaves_by):
    options = {"on_release": slowly(2.8), "release_veto": True, "keep_alive": True, "ttl_ms": 2_000}
    async with servers(is_worker=is_worker, reaches_clients=True, **options) as (server, other, _):
        _handle = await server.login(value=b"first")
        await (server.node.drain() if leaves_by == "drain" else other.reconnect(counter=1))
        assert (await other.host.get("alice")).value == b"last"


@pytest.mark.parametrize(
    ("is_worker", "leaves", "how"),
    [
        (False, "node", "drain"),
        (True, "node", "drain"),
        (False, "node", "stop"),
        (True, "node", "stop"),
        (True, "host", "stop"),
    ],
)
async def test_a_summary_counts_the_sessions_that_expire_during_their_release(is_worker, leaves, how, caplog):
    async with servers(is_worker=is_worker, on_release=slowly(2.8), release_veto=True) as (server, *_):
        _handles = await server.login("guest", ttl_ms=1_000), await server.login("member")
        await getattr(getattr(server, leaves), how)()
        assert "1 session expired during on_release" in caplog.text
