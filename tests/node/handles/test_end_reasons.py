"""A handle says why it has ended, where its session is to go, and whether its life is to end."""

import asyncio
import json
import logging
import pickle
import sys
from unittest.mock import Mock

import orjson
import pytest

from raftstore import EndReason, Move, MoveCause, SessionHandle, local_cluster
from raftstore.core.hand_over_messages import HandOverRequest, Released, as_message, as_row
from raftstore.host.end_reasons import moving, outlook_in
from raftstore.protocol.event_kinds import FATAL_KINDS
from raftstore.testing.waiting import until
from tests.node.asking import ask_owner
from tests.node.handles.bare_worker import bare
from tests.node.handles.rig import CALM, PATIENCE_MS, Server, address, both_hosts, lose_all, paused, servers
from tests.support.interfaces import done, opened

pytestmark = pytest.mark.usefixtures("without_tls")

ADDRESSES = {"vpn-1": "127.0.0.1:4001", "vpn-2": "127.0.0.1:4002", "vpn-3": None}
NODES = {node_id: {"public_address": public} if public else {} for node_id, public in ADDRESSES.items()}
ROAM, LOGIN, END = {}, {"is_login": True}, {"end_reason": "QUOTA"}


class Heard(dict):
    """What `on_release` has seen of each session's first handle."""

    def on_release(self, handle):
        self.setdefault(handle.session_id, (handle.reason, handle.move, handle.is_final))
        return b"last"


def to(server, cause):
    return Move(cause, server.id, ADDRESSES[server.id])


@both_hosts
async def test_on_release_tells_the_causes_apart(is_worker):
    heard = Heard()
    async with servers(NODES, is_worker=is_worker, on_release=heard.on_release) as (old, new, other):
        names = ("roam", "other_roam", "login", "end", "migration", "detach", "forced", "drain")
        handles = {name: await old.login(name) for name in names}
        await new.reconnect("roam", counter=1)
        await other.reconnect("other_roam", counter=1)
        await new.login("login")
        await new.host.end("end", reason="QUOTA", timeout_ms=PATIENCE_MS)
        await old.node.migrate("migration", expected_version=1, to=other.id)
        await old.node.detach("detach", expected_version=1, reason="LOGOUT")
        await new.node.terminate("forced", expected_version=1, reason="BANNED", operator=True)
        await handles["forced"].wait_ended()
        await old.node.drain()
        heir = new if (await old.node.get("drain")).owner == new.id else other
        await until(lambda: heard.keys() == handles.keys())
        assert heard == {
            "roam": ("MOVED", to(new, MoveCause.ROAM), False),
            "other_roam": ("MOVED", to(other, MoveCause.ROAM), False),
            "login": ("NEW_LOGIN", None, True),
            "end": ("QUOTA", None, True),
            "migration": ("MOVED", to(other, MoveCause.MIGRATION), False),
            "detach": ("LOGOUT", None, False),
            "forced": ("BANNED", None, True),
            "drain": ("MOVED", to(heir, MoveCause.DRAIN), False),
        }
        assert handles["login"].reason is EndReason.NEW_LOGIN and type(handles["end"].reason) is str
        assert handles["roam"].move.cause is MoveCause.ROAM


@pytest.mark.parametrize("name", ["SessionHost", "BlockingSessionHost", "WorkerHost", "BlockingWorkerHost"])
async def test_each_host_tells_which_ends_are_final(name):
    heard = Heard()
    async with opened(name, on_release=heard.on_release, release_veto=False) as host:
        names = ("logout", "close", "login", "reconnect", "end")
        handles = {one: await done(host.login(one, binding=address())) for one in names}
        await done(handles["logout"].logout())
        await done(handles["close"].close())
        await done(host.login("login", binding=address()))
        await done(host.reconnect(await done(host.get("reconnect")), binding=address(), counter=1))
        await done(host.end("end"))
        await done(host.login("expiry", binding=address(), ttl_ms=1_000))
        await until(lambda: "expiry" in heard)
        assert heard == {
            "logout": (EndReason.LOGOUT, None, True),
            "close": (EndReason.DETACHED, None, False),
            "login": (EndReason.NEW_LOGIN, None, True),
            "reconnect": (EndReason.REPLACED, None, False),
            "end": (EndReason.POLICY, None, True),
            "expiry": (EndReason.TTL_EXPIRED, None, True),
        }
        assert {type(reason) for reason, _, _ in heard.values()} == {EndReason}


async def test_a_logout_whose_caller_gives_up_at_once_is_final():
    async with servers(1) as (server,):
        handle = await server.login()
        with paused(server.node):
            call = asyncio.create_task(handle.logout())
            await asyncio.sleep(0)
            call.cancel()
            await asyncio.wait([call])
            assert (handle.reason, handle.is_final) == ("LOGOUT", True)


@both_hosts
async def test_a_stop_is_final_only_for_the_policy_that_ends_sessions(is_worker):
    heard = Heard()
    async with servers(is_worker=is_worker, on_release=heard.on_release) as (old, *_):
        handles = [await old.login(policy, policy=policy) for policy in ("deny", "terminate")]
        await old.node.stop()
        assert not any(handles)
        assert heard == {"deny": ("NODE_STOPPING", None, False), "terminate": ("NODE_STOPPING", None, True)}


async def test_a_handle_that_has_lapsed_hears_of_no_later_move():
    async with servers() as (old, new, _):
        handle = await old.login()
        old.node._call(lambda _: lose_all(old))
        await new.reconnect(counter=1)
        assert (handle.reason, handle.move, handle.is_final) == ("LOOP_STALLED", None, False)


@pytest.mark.parametrize(
    ("requests", "reason", "named", "is_final"),
    [
        ((ROAM, ROAM), "MOVED", 0, False),
        ((END, ROAM), "MOVED", 1, True),
        ((ROAM, LOGIN), "NEW_LOGIN", None, True),
        ((END, LOGIN), "NEW_LOGIN", None, True),
    ],
)
async def test_what_a_handle_hears_if_two_nodes_ask_at_once(requests, reason, named, is_final):
    async with servers() as (old, *others):
        handle = await old.login()
        assert old.node._call(lambda runtime: runtime.session_locks.take_if_free("alice"))
        asks = [
            asyncio.create_task(ask_owner(old.node, other.id, "alice", **fields))
            for other, fields in zip(others, requests, strict=True)
        ]
        await asyncio.sleep(0.1)
        old.node._call(lambda runtime: runtime.session_locks.give_back("alice"))
        assert all(isinstance(response, Released) for response in await asyncio.gather(*asks))
        move = None if named is None else Move(MoveCause.ROAM, others[named].id, None)
        assert (handle.reason, handle.move, handle.is_final) == (reason, move, is_final)


async def test_a_roam_shares_the_release_of_a_login_that_has_failed():
    heard = Heard()
    async with servers(on_release=heard.on_release) as (old, dead, new):
        first = await old.login()
        await ask_owner(old.node, dead.id, "alice", is_login=True)
        second = await new.reconnect(counter=1)
        assert (second.value, second.session.state_version) == (b"last", 2)
        assert (first.reason, first.move, first.is_final) == ("NEW_LOGIN", None, True)


@both_hosts
async def test_a_life_goes_on_with_its_last_value_after_a_login_that_has_failed(is_worker):
    arrivals = []
    async with servers(is_worker=is_worker, on_release=Heard().on_release, on_arrival=arrivals.append) as (
        old,
        dead,
        _,
    ):
        first = await old.login()
        await ask_owner(old.node, dead.id, "alice", is_login=True)
        await until(lambda: arrivals)
        assert first.is_final and old.host.handles["alice"] is arrivals[0]
        assert (arrivals[0].value, arrivals[0].session.created_at_ms) == (b"last", first.session.created_at_ms)


async def test_a_worker_hears_that_the_release_for_a_login_is_paced():
    async with local_cluster(3, timing=CALM) as nodes, bare(nodes["vpn-1"]) as worker:
        await nodes["vpn-1"].read_table()
        await worker.login()
        login = asyncio.create_task(Server(nodes["vpn-2"]).login())
        event = await worker.read()
        worker.release_all()
        assert event == {"event": "release", "handle": 1, "reason": "NEW_LOGIN", "final": True, "paced": True}
        assert await login


@both_hosts
async def test_the_log_does_not_miss_the_last_value_of_a_final_release(is_worker, caplog):
    caplog.set_level(logging.DEBUG, "raftstore.callbacks")
    async with servers(is_worker=is_worker, on_release=lambda _: b"last") as (old, new, _):
        await old.login()
        await new.login()
        await until(lambda: "has ended with its life" in caplog.text)
        assert "saved" not in caplog.text


def test_another_thread_never_sees_the_reason_without_the_move():
    handle, seen, previous = SessionHandle(Mock(), Mock(), Mock()), set(), sys.gettrace()

    def between_lines(*_):
        seen.add((handle.reason, handle.move))
        return between_lines

    outlook = moving("ROAM", "vpn-2", None)
    sys.settrace(between_lines)
    try:
        handle._end("MOVED", outlook)
    finally:
        sys.settrace(previous)
    assert {move for reason, move in seen if reason} == {outlook.move}


def test_a_reason_looks_like_its_string():
    reason = EndReason.MOVED
    assert {str(reason), f"{reason}", pickle.loads(pickle.dumps(reason))} == {"MOVED"}
    assert repr([reason]) == "['MOVED']"
    assert json.dumps([reason]) == orjson.dumps([reason]).decode() == '["MOVED"]'


def test_each_event_that_stops_a_node_is_a_reason():
    assert FATAL_KINDS.keys() <= set(EndReason)
    assert all(reason == reason.name for reason in EndReason)


def test_at_level_5_a_login_asks_as_it_always_has():
    """With a reason, a node of 0.11.0 would not share the release."""
    plain = HandOverRequest("alice", is_certain=True)
    assert as_row(as_message(plain._replace(is_login=True))) == plain


@pytest.mark.parametrize(
    ("event", "is_final"),
    [({"reason": "MOVED"}, False), ({"reason": "NEW_LOGIN"}, True), ({"reason": "QUOTA", "paced": True}, True)],
)
def test_a_worker_infers_what_a_released_node_does_not_say(event, is_final):
    assert outlook_in(event)[:2] == (None, is_final)


def test_a_worker_accepts_a_cause_that_it_does_not_know():
    event = {"reason": "MOVED", "final": False, "move": {"cause": "LATER", "node": "vpn-2"}}
    assert outlook_in(event).move == Move(MoveCause.MIGRATION, "vpn-2", None)
