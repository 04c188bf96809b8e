"""The remote client returns the same sessions and raises the same exceptions as the node itself."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from raftstore.client import Client, NoAnswer, Placed, RequestFailed, Unreachable
from raftstore.client.reading import placed_from, session_from
from raftstore.client.streams import STREAM_SILENCE_S
from raftstore.errors import InvalidArgument, OutcomeUnknown, Rejected, Unavailable
from raftstore.node.http import cluster as cluster_routes
from raftstore.testing.waiting import until
from raftstore.types import Binding, OpId, Reason, Session, SessionState, Table
from tests.support.fake_node import FakeNode, first_map
from tests.support.serving import serving

BINDING = Binding("t1", "udp", "198.51.100.7:51820")


@asynccontextmanager
async def connected(directory: Path, node: FakeNode | None = None) -> AsyncIterator[tuple[Client, FakeNode]]:
    async with serving(directory, node, debug_faults=True) as served, Client(f"unix:{served.path}") as client:
        yield client, served.node


async def test_every_op_returns_the_session_of_its_transition(tmp_path: Path) -> None:
    """The client's methods have the same names, arguments and results as the node's."""
    async with connected(tmp_path) as (client, node):
        s = await client.create("s/1", binding=BINDING, ttl_ms=1000, policy="terminate")
        assert s == node.sessions["s/1"]
        s = await client.detach("s/1", expected_version=s.state_version, reason="NO_DELIVERY")
        s = await client.reattach("s/1", expected_version=s.state_version, binding=BINDING, nonce=2)
        s = await client.renew("s/1", expected_version=s.state_version, ttl_ms=9, timeout_ms=50)
        # Without `ttl_ms` the node's default applies.
        s = await client.renew("s/1", expected_version=s.state_version)
        s = await client.migrate("s/1", expected_version=s.state_version, to="vpn-2")
        s = await client.resume("s/1", expected_version=s.state_version)
        s = await client.failover("s/1", expected_version=s.state_version, binding=BINDING)
        assert s == await client.get("s/1", consistency="local", timeout_ms=50)
        assert node.calls[-1] == ("get", "s/1", {"consistency": "local", "timeout_ms": 50})
        s = await client.terminate("s/1", expected_version=s.state_version, operator=True)
        assert (s.state, s.state_version) == (SessionState.TERMINATED, 9)
        assert await client.list_sessions(owner="vpn-1", state=SessionState.TERMINATED) == [s]
        assert await client.list_sessions(state="TERMINATED") == [s]
        assert await client.list_sessions(after="s/1") == []


@pytest.mark.parametrize("session_id", ["a/b", "..", ".", "a%2Fb", "{x}", "a?b#c", "%", "a+b&c=d;e"])
async def test_ids_of_every_kind_arrive_intact(tmp_path: Path, session_id: str) -> None:
    """The client quotes ids, so that the node gets the same id."""
    async with connected(tmp_path) as (client, node):
        await client.create(session_id)
        assert list(node.sessions) == [session_id]
        assert (await client.get(session_id)).session_id == session_id
        assert not await client.owns(session_id, epoch=1)
        assert await client.owned_epoch(session_id) is None


WRONG_CALLS: dict[str, tuple[str, Callable[[Any], Awaitable[object]]]] = {
    "a long id": ("session_id", lambda client: client.create("x" * 9_000)),
    "an id as bytes": ("session_id", lambda client: client.create(b"alice")),
    "an id as a number": ("session_id", lambda client: client.create(5)),
    "no id": ("session_id", lambda client: client.renew(None, expected_version=1)),
    "an empty id": ("session_id", lambda client: client.get("")),
    "a read with bytes": ("session_id", lambda client: client.explain(b"alice")),
    "a timedelta to live": ("ttl_ms", lambda client: client.create("alice", ttl_ms=timedelta(hours=1))),
    "a timedelta to wait": ("timeout_ms", lambda client: client.get("alice", timeout_ms=timedelta(seconds=1))),
    "a huge timeout": ("timeout_ms", lambda client: client.create("alice", timeout_ms=10**400)),
    "a timedelta to drain": ("end_in_ms", lambda client: client.drain(end_in_ms=timedelta(hours=1))),
    "a long reason": ("reason", lambda client: client.detach("alice", expected_version=1, reason="x" * 99_000)),
    "bytes in a binding": (
        "binding.proto",
        lambda client: client.create("alice", binding=BINDING._replace(proto=b"udp")),
    ),
    "a long cursor": ("after", lambda client: client.list_sessions(after="x" * 9_000)),
    "a flag as a limit": ("limit", lambda client: client.list_sessions(limit=True)),
    "a number as a name": ("changes", lambda client: client.change_table(0, {5: b"x"})),
}


@pytest.mark.parametrize("call", WRONG_CALLS)
async def test_a_wrong_argument_is_refused_before_anything_is_sent(tmp_path: Path, call: str) -> None:
    """Nothing listens there, so a request would raise Unreachable."""
    field, make = WRONG_CALLS[call]
    with pytest.raises(InvalidArgument) as invalid:
        async with Client(f"unix:{tmp_path}/nobody") as client:
            await make(client)
    assert invalid.value.field == field


async def test_an_argument_that_json_makes_valid_is_still_accepted(tmp_path: Path) -> None:
    async with connected(tmp_path) as (client, node):
        made = await client.op("create", "alice", binding=BINDING._asdict())
        assert made.session.binding == BINDING
        await client.detach("alice", expected_version=1, reason=Reason.LEASE_LOST)
        await client.terminate("alice", expected_version=2, reason=None)  # JSON leaves it out.
        assert node.sessions["alice"].state_version == 3


async def test_outcomes_are_raised_as_the_node_raises_them(tmp_path: Path) -> None:
    """Each exception keeps what the node put in it: session, reason, operation id or field."""
    async with connected(tmp_path) as (client, node):
        created = await client.create("s")
        with pytest.raises(Rejected) as rejected:
            await client.detach("s", expected_version=5)
        assert (rejected.value.reason, rejected.value.session) == (Reason.VERSION_MISMATCH, created)
        with pytest.raises(Rejected) as rejected:
            await client.get("none")
        assert rejected.value.reason is Reason.SESSION_NOT_FOUND
        with pytest.raises(InvalidArgument) as invalid:
            await client.create("no spaces")
        assert invalid.value.field == "session_id"
        node.failure = Unavailable(Reason.NO_QUORUM, "cut off")
        with pytest.raises(Unavailable) as unavailable:
            await client.renew("s", expected_version=1, ttl_ms=1)
        assert (unavailable.value.reason, unavailable.value.detail) == (Reason.NO_QUORUM, "cut off")
        node.failure = OutcomeUnknown(OpId("vpn-1", 0xA1, 7), session_id="t")
        with pytest.raises(OutcomeUnknown) as unknown:
            await client.create("t")
        assert (unknown.value.op_id, unknown.value.session_id) == (OpId("vpn-1", 0xA1, 7), "t")
        node.outcomes[OpId("vpn-1", 0xA1, 7)] = {"outcome": "committed", "session": None}
        found = await client.outcome(unknown.value.op_id)
        assert found is not None and found["outcome"] == "committed"
        assert await client.outcome(OpId("vpn-1", 0xA1, 8)) is None


async def test_the_preferred_owner_comes_with_the_session(tmp_path: Path) -> None:
    """`op`, `look` and `list_placed` return it alongside the session. `preferred_owner` needs no session."""
    async with connected(tmp_path) as (client, node):
        for name in ("s0", "s1", "s2", "s3"):
            assert await client.preferred_owner(name) == node.preferred_owner(name)
            made = await client.op("create", name, binding=BINDING, ttl_ms=None)
            assert made == (node.sessions[name], node.preferred_owner(name))
            assert await client.look(name, consistency="local") == made
            assert await client.get(name) == made.session
            assert await client.preferred_owner(name) == made.preferred_owner
        assert len({node.preferred_owner(name) for name in node.sessions}) > 1
        placed = await client.list_placed(owner=None, state=None, limit=3, after=None)
        assert [p.preferred_owner for p in placed] == [node.preferred_owner(p.session.session_id) for p in placed]
        assert [p.session for p in placed] == await client.list_sessions(limit=3)


async def test_a_rejection_carries_every_hint(tmp_path: Path) -> None:
    """The exception names the node to ask instead, the detail and the preferred owner."""
    async with connected(tmp_path) as (client, node):
        with pytest.raises(Rejected) as rejected:
            await client.get("s1")
        assert rejected.value.preferred_owner == node.preferred_owner("s1")
        assert (rejected.value.owner, rejected.value.detail) == (None, "")
        await client.create("s1")
        with pytest.raises(Rejected) as rejected:
            await client.create("s1")
        assert rejected.value.preferred_owner == node.preferred_owner("s1")
        node.failure = Rejected(Reason.OWNERSHIP_CONFLICT, owner="vpn-2", detail="session maps to vpn-2")
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT: session maps to vpn-2") as rejected:
            await client.create("s2")
        assert (rejected.value.owner, rejected.value.session) == ("vpn-2", None)
        assert rejected.value.preferred_owner == node.preferred_owner("s2")


async def test_the_node_can_be_controlled(tmp_path: Path) -> None:
    """Covers status, drain, leadership, explanations and fault injection."""
    async with connected(tmp_path) as (client, node):
        await client.create("s")
        assert (await client.status())["leader"] == "vpn-1"
        assert (await client.drain())["moved"] == 1
        assert (await client.transfer_leadership("vpn-2"))["leader"] == "vpn-2"
        assert (await client.explain("s"))["owned_since_index"] == 17
        await client.isolate(["vpn-2"])
        assert node.isolated == ["vpn-2"]


async def test_the_table_is_read_in_pages_and_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the table changes between two pages, the client starts over, so it never mixes two versions."""
    monkeypatch.setattr(cluster_routes, "TABLE_PAGE", 2)
    async with connected(tmp_path) as (client, node):
        assert await client.read_table() == Table()
        assert await client.change_table(0, {name: name.encode() for name in "dcab"}) == 1
        read_table = node.read_table

        async def read_and_change(**options):
            before = await read_table(**options)
            node.shared_table = Table(2, {"a": b"new", "b": b"", "e": b"\xff"})
            return before

        monkeypatch.setattr(node, "read_table", read_and_change)
        assert await client.read_table(consistency="local") == node.shared_table
        monkeypatch.setattr(node, "read_table", read_table)
        assert node.calls[-1] == ("read_table", "", {"consistency": "local"})
        assert await client.change_table(2, {"a": None}) == 3 and "a" not in node.shared_table.entries
        with pytest.raises(Rejected, match="VERSION_MISMATCH: the table has version 3 now"):
            await client.change_table(2, {"a": b""})


async def test_events_are_iterated(tmp_path: Path) -> None:
    """Without `follow` the events end with the newest one. With it they continue as they arrive."""
    async with connected(tmp_path) as (client, node):
        node.add_event()
        node.add_event()
        assert [e["number"] async for e in client.events(1, follow=False)] == [2]
        numbers = []
        async for event in client.events(0):
            numbers.append(event["number"])
            if len(numbers) == 2:
                node.add_event()
            if len(numbers) == 3:
                break
        assert numbers == [1, 2, 3]
        node.failure = None
        with pytest.raises(InvalidArgument):
            await anext(client.events(-1))


async def test_a_follower_continues_after_its_last_event_when_it_reconnects(tmp_path: Path) -> None:
    async with connected(tmp_path) as (client, node):
        node.add_event()
        events = client.events()
        assert (await anext(events))["number"] == 1
        following = asyncio.ensure_future(anext(events))
        await asyncio.sleep(2.5 * STREAM_SILENCE_S)
        node.add_event()
        assert (await following)["number"] == 2
        await events.aclose()


async def test_a_follower_notices_another_cluster_when_it_reconnects(tmp_path: Path) -> None:
    """The old connection just falls silent, as it does when the node's machine is replaced."""
    async with connected(tmp_path) as (client, node):
        node.maps.append(first_map())
        node.add_event()
        events = client.events(cluster_id=await client.cluster_id())
        assert (await anext(events))["number"] == 1
        node.maps.append(first_map()._replace(cluster_id="d2" * 16))
        with pytest.raises(Rejected, match="CLUSTER_MISMATCH"):
            await anext(events)


async def test_a_missing_node_is_unreachable(tmp_path: Path) -> None:
    """Unreachable means that the request was definitely not sent."""
    refused = [
        (f"unix:{tmp_path}/none.sock", None, "No such file or directory"),
        ("https://127.0.0.1:1", ssl.create_default_context(), "Connection refused"),
    ]
    for endpoint, tls, why in refused:
        async with Client(endpoint, tls) as client:
            with pytest.raises(Unreachable, match=f": {why}$"):
                await client.create("s")
            with pytest.raises(Unreachable):
                await anext(client.events())


async def test_a_timeout_after_sending_says_whether_the_call_may_have_taken_effect(tmp_path: Path) -> None:
    """Without an answer, a change may have happened. A read changes nothing."""
    node = FakeNode()
    node.hold = asyncio.Event()
    async with serving(tmp_path, node) as served:
        async with Client(f"unix:{served.path}", timeout_s=0.05) as client:
            with pytest.raises(NoAnswer) as lost:
                await client.create("s")
            assert lost.value.may_have_happened
            with pytest.raises(NoAnswer) as lost:
                await client.get("s")
            assert not lost.value.may_have_happened
        node.hold.set()
        await until(lambda: "s" in node.sessions)


async def test_calls_over_the_limit_queue_no_longer_than_their_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call that gave up waiting was definitely not sent. Event streams do not count toward the limit."""
    monkeypatch.setattr("raftstore.client.transport.CALLS_AT_ONCE_MAX", 2)
    node = FakeNode()
    async with serving(tmp_path, node) as served, Client(f"unix:{served.path}") as client:
        followers = [asyncio.create_task(anext(client.events())) for _ in range(3)]
        await until(lambda: node.readers == 3)
        node.hold = asyncio.Event()
        calls = [asyncio.create_task(client.create(f"s{n}")) for n in range(5)]
        await until(lambda: node.running == 2)
        client._transport._timeout_s = 0.02
        with pytest.raises(Unreachable, match="2 other calls were in progress"):
            await client.get("s0")
        node.hold.set()
        await asyncio.gather(*calls)
        assert (node.running_peak, [call[0] for call in node.calls]) == (2, ["create"] * 5)
        for follower in followers:
            follower.cancel()


async def test_no_caller_starves_when_all_call_again_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Six callers share two connections, and each calls again immediately. All are served equally often."""
    monkeypatch.setattr("raftstore.client.transport.CALLS_AT_ONCE_MAX", 2)
    served_so_far = dict.fromkeys("abcdef", 0)

    async def caller(client: Client, name: str) -> None:
        while sum(served_so_far.values()) < 60:
            await client.get(name)
            served_so_far[name] += 1

    async with connected(tmp_path) as (client, node):
        for name in served_so_far:
            await client.create(name)
        await asyncio.gather(*(caller(client, name) for name in served_so_far))
        assert node.running_peak <= 2
        assert max(served_so_far.values()) - min(served_so_far.values()) <= 2


ANSWERS = [
    b"HTTP/1.1 409 Conflict\r\nContent-Length: 77\r\n\r\n"
    b'{"outcome":"rejected","reason":"OWNERSHIP_CONFLICT","session":null,"owner":7}',
    b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
    b'HTTP/1.1 200 OK\r\nContent-Length: 14\r\n\r\n{"session": 7}',
    b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello",
    b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 2\r\n\r\n[]",
    b'HTTP/1.1 409 Conflict\r\nContent-Length: 22\r\n\r\n{"outcome":"rejected"}',
    b"HTTP/1.1 302 Found\r\nLocation: http://example.org/\r\nContent-Length: 2\r\n\r\n{}",
]


@pytest.mark.parametrize("answer", ANSWERS, ids=[a[9:12].decode() + str(i) for i, a in enumerate(ANSWERS)])
async def test_a_response_that_is_not_from_a_node_is_rejected(tmp_path: Path, answer: bytes) -> None:
    """A response from another program or a proxy raises RequestFailed. The client follows no redirect."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        writer.close()

    path = tmp_path / "other.sock"
    async with await asyncio.start_unix_server(serve, str(path)), Client(f"unix:{path}") as client:
        with pytest.raises(RequestFailed):
            await client.create("s")


@pytest.mark.parametrize("endpoint", ["", "unix:", "http://h:1", "http://127.0.0.1:1", "/run/x.sock", "https://h:1"])
def test_bad_endpoints_are_refused(endpoint: str) -> None:
    """An endpoint has one of two forms, and https needs certificates."""
    with pytest.raises(InvalidArgument) as invalid:
        Client(endpoint)
    assert invalid.value.field == "endpoint"


SHOWN = Session("s", SessionState.ATTACHED, "vpn-1", 2, 3, BINDING, 4, 5).as_dict()
BROKEN_FIELDS = [
    {"reattach_by_ms": "soon"},
    {"freeze_by_ms": 1.5},
    {"binding": "t1"},
    {"binding": {"transport_id": "t1"}},
    {"last_binding": ["t1", "udp", "x"]},
    {"state": ["ATTACHED"]},
    {"preferred_owner": 7},
]


@pytest.mark.parametrize(
    "sessions", [7, [7], [[]], [{}], [list(SHOWN)], [[None] * 15], *([SHOWN | one] for one in BROKEN_FIELDS)]
)
async def test_a_listing_with_a_malformed_session_is_rejected(tmp_path: Path, sessions: object) -> None:
    body = json.dumps({"sessions": sessions}).encode()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        writer.close()

    path = tmp_path / "other.sock"
    async with await asyncio.start_unix_server(serve, str(path)), Client(f"unix:{path}") as client:
        with pytest.raises(RequestFailed, match="contains no sessions"):
            await client.list_placed()
        if b'preferred_owner": 7' not in body:  # `list_sessions` does not read that field.
            with pytest.raises(RequestFailed, match="contains no sessions"):
                await client.list_sessions()


@pytest.mark.parametrize("last_binding", [None, BINDING, BINDING._replace(proto="tcp")])
@pytest.mark.parametrize("binding", [None, BINDING])
def test_every_field_of_a_session_is_read_into_its_place(binding: Binding | None, last_binding: Binding | None) -> None:
    session = Session("s", SessionState.FROZEN, "a", 2, 3, binding, 4, 5, 6, 7, "b", "DRAIN", "terminate", last_binding)
    assert session_from(session.as_dict()) == session


def test_sessions_and_op_ids_survive_a_round_trip() -> None:
    """The client reads what `as_dict` and `str` write."""
    session = Session("s", SessionState.FROZEN, "vpn-1", 2, 3, BINDING, 4, 5, 6, 7, "vpn-2", "MIGRATION")
    assert session_from(session.as_dict()) == session
    op_id = OpId("vpn-1", 0xFFFF_FFFF_FFFF_FFFF, 9)
    assert OpId.parse(str(op_id)) == op_id
    assert placed_from(session.as_dict()) == (session, None)  # from a node that reports no preference
    placed = Placed(session, "vpn-2")
    assert placed_from(placed.as_dict()) == placed
    with pytest.raises(TypeError):
        placed_from(session.as_dict() | {"preferred_owner": 7})
    for broken in ({}, session.as_dict() | {"state": "GONE"}, session.as_dict() | {"epoch": True}):
        with pytest.raises((KeyError, TypeError, ValueError)):
            session_from(broken)


async def test_reading_the_owner_requests_no_promise(tmp_path: Path) -> None:
    """A move would wait for it."""
    asked = []

    class Asked(FakeNode):
        async def promise(self, session_id, epoch=None, *, for_ms):
            asked.append(for_ms)
            return await super().promise(session_id, epoch, for_ms=for_ms)

    async with connected(tmp_path) as (client, node):
        node.__class__ = Asked
        epoch = (await client.create("s", binding=BINDING)).epoch
        assert await client.owns("s", epoch) and await client.owned_epoch("s") == epoch
    assert asked == [0, 0]
