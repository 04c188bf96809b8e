"""A replay or a conflict that a host refuses leaves a log line, and no commit."""

import pytest

from raftstore import Reason, Rejected
from raftstore.testing.waiting import until
from tests.node.handles.rig import address, both_hosts, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


def lines_in(caplog):
    return [line for line in caplog.messages if "refused session" in line]


@both_hosts
async def test_the_line_names_the_session_and_the_client(caplog, is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()
        await server.reconnect(counter=1)
        events, thief = server.node._runtime.machine.event_seq, address()
        assert await refusal_of(server.reconnect(counter=1, binding=thief)) is Reason.REPLAY_DETECTED
        assert lines_in(caplog) == [f"vpn-1 refused session alice to the client at '{thief.remote}': REPLAY_DETECTED"]
        assert server.node._runtime.machine.event_seq == events


async def test_the_line_has_no_address_if_the_audit_trail_omits_them(caplog):
    async with servers(1, settings={"audit": {"client_addresses": "omit"}}) as (server,):
        await server.login()
        await server.reconnect(counter=1)
        await refusal_of(server.reconnect(counter=1))
        assert lines_in(caplog) == ["vpn-1 refused session alice to a client: REPLAY_DETECTED"]


@both_hosts
async def test_logins_that_find_their_id_in_use_leave_room_for_a_replay(caplog, monkeypatch, is_worker):
    monkeypatch.setattr("raftstore.node.handles.refusals.REFUSAL_LINES_MAX", 1)
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()
        await server.reconnect(counter=1)
        assert await refusal_of(server.login(replace=False)) is Reason.SESSION_EXISTS
        await refusal_of(server.reconnect(counter=1))
        assert [line.split()[-1] for line in lines_in(caplog)] == ["REPLAY_DETECTED"]


async def test_a_flood_is_counted_instead_of_logged(caplog, monkeypatch):
    monkeypatch.setattr("raftstore.node.handles.refusals.REFUSAL_LINES_MAX", 3)
    monkeypatch.setattr("raftstore.node.handles.refusals.REFUSAL_PERIOD_S", 5)
    async with servers(1) as (server,):
        await server.login()
        await server.reconnect(counter=1)
        for _ in range(10):
            await refusal_of(server.reconnect(counter=1))
        await until(lambda: "refused 7 more requests" in caplog.text)
        assert len(lines_in(caplog)) == 3
        await refusal_of(server.reconnect(counter=1))
        assert len(lines_in(caplog)) == 4


@both_hosts
async def test_a_logout_after_a_close_names_the_call_that_ends_the_session(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        await handle.close()
        with pytest.raises(Rejected, match="the host's `end`"):
            await handle.logout()
