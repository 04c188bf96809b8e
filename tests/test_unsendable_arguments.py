"""An argument that cannot be sent raises InvalidArgument in every interface, and costs no later call its turn."""

import asyncio
from decimal import Decimal
from uuid import UUID

import pytest

from raftstore import Binding, InvalidArgument, OpId, Session
from raftstore.host.worker import calls
from raftstore.host.worker.calls import Call
from raftstore.members import Member
from tests.support.interfaces import ASYNC_HOSTS, HOSTS, NODES, done, opened

BINDING = Binding("t1", "udp", "192.0.2.1:1")
SURROGATE = "a\udcff"  # as `os.fsdecode` makes of bytes that are not UTF-8
OTHER_TYPES = {int: [Decimal(1), 1.0, True], str: [UUID(int=1), b"alice"], bytes: [Decimal(1), "key"]}
OTHER_VALUES = {int: [2**64, -(2**64), 10**5_000], str: [SURROGATE], bytes: []}
# These only look something up in memory, so a value that no session can have is simply not found.
LOOKUPS = {("owns", "session_id"), ("owns", "epoch"), ("owned_epoch", "session_id"), ("public_address", "node_id")}
LOOKUPS |= {("list_sessions", "owner"), ("list_sessions", "after")}


def mistakes(good):
    """Yield values in place of this one, each with what its error must say."""
    if isinstance(good, tuple):
        fields = ("session_id", "created_at_ms") if isinstance(good, Session) else good._fields
        for field in fields:
            yield from ((good._replace(**{field: bad}), said) for bad, said in mistakes(getattr(good, field)))
        yield Decimal(1), "Decimal"
    else:
        yield from ((bad, type(bad).__name__) for bad in OTHER_TYPES[type(good)])
        yield from ((bad, "") for bad in OTHER_VALUES[type(good)])


async def wrong_outcomes(method, **good):
    """Call the method with each mistake in each argument. Return those that were not refused as they should be."""
    wrong = []
    for name, value in good.items():
        for number, (bad, said) in enumerate(mistakes(value)):
            try:
                async with asyncio.timeout(60):
                    outcome = await done(method(**good | {name: bad}))
            except Exception as problem:
                outcome = problem
            is_refused = isinstance(outcome, InvalidArgument) and said in str(outcome)
            is_not_found = not said and (method.__name__, name) in LOOKUPS and not isinstance(outcome, Exception)
            if not is_refused and not is_not_found:
                wrong.append(f"{method.__name__}, mistake {number} in {name}: {outcome!r}")
    return wrong


@pytest.mark.parametrize("name", HOSTS)
async def test_a_host_refuses_each_mistake(name):
    async with opened(name) as host:
        handle = await done(host.login("alice", binding=BINDING))
        session = await done(host.get("alice"))
        binds = {"binding": BINDING, "value": b"key", "ttl_ms": 60_000}
        wrong = []
        for method, good in [
            (host.login, {"session_id": "alice", "policy": "deny", **binds}),
            (host.get, {"session_id": "alice"}),
            (host.sessions, {"prefix": "ali"}),
            (host.reconnect, {"session": session, "counter": 1, **binds}),
            (host.reconnect, {"session": session, "token": b"once", **binds}),
            (host.end, {"session_id": "alice", "reason": "UNPAID"}),
            (host.end, {"session_id": session}),
            (handle.save, {"value": b"key"}),
            (handle.logout, {}),
        ]:
            wrong += await wrong_outcomes(method, **good, timeout_ms=30_000)
        assert wrong == []
        assert handle.is_live
        assert await done(host.end(session))


@pytest.mark.parametrize("name", ASYNC_HOSTS)
@pytest.mark.parametrize("epoch", [Decimal(1), 2**64])
async def test_a_reconnect_refuses_a_rebuilt_epoch_that_cannot_be_sent(name, epoch):
    async with opened(name) as host:
        handle = await host.login("alice", binding=BINDING)
        with pytest.raises(InvalidArgument, match=r"^epoch: "):
            await host.reconnect(handle.session._replace(epoch=epoch), binding=BINDING, counter=1)


@pytest.mark.parametrize("name", ASYNC_HOSTS)
async def test_a_session_without_a_creation_time_ends_no_life(name):
    async with opened(name) as host:
        handle = await host.login("alice", binding=BINDING)
        with pytest.raises(InvalidArgument, match=r"^created_at_ms: "):
            await host.end(handle.session._replace(created_at_ms=None))
        assert handle.is_live


@pytest.mark.parametrize("name", NODES)
async def test_a_node_refuses_each_mistake(name):
    async with opened(name) as node:
        session = await done(node.create("alice", binding=BINDING))
        alice = {"session_id": "alice"}
        timed = {**alice, "timeout_ms": 30_000}
        change = {**timed, "expected_version": session.state_version}
        creation = {"binding": BINDING, "ttl_ms": 60_000, "policy": "deny", "value": b"key"}
        selection = {"owner": "vpn-1", "state": "ATTACHED", "limit": 1, "after": "a", "prefix": "ali"}
        wrong = []
        for method, good in [
            (node.create, change | creation),
            (node.attach, timed | creation | {"nonce": 1, "expected_epoch": 1}),
            (node.reattach, change | {"binding": BINDING, "nonce": 1}),
            (node.detach, change | {"reason": "IDLE"}),
            (node.renew, change | {"ttl_ms": 60_000}),
            (node.set_value, change | {"value": b"key"}),
            (node.migrate, change | {"to": "vpn-1"}),
            (node.resume, change | {"binding": BINDING}),
            (node.failover, change | {"binding": BINDING}),
            (node.terminate, change | {"reason": "UNPAID"}),
            (node.end, timed | {"reason": "UNPAID"}),
            (node.end, {"session_id": session}),
            (node.get, timed | {"consistency": "local"}),
            (node.list_sessions, selection | {"consistency": "local", "timeout_ms": 30_000}),
            (node.owns, alice | {"epoch": 1}),
            (node.owned_epoch, alice),
            (node.promise, alice | {"epoch": 1, "for_ms": 1}),
            (node.explain, alice),
            (node.preferred_owner, alice),
            (node.public_address, {"node_id": "vpn-1"}),
            (node.outcome, {"op_id": OpId("vpn-1", 1, 1)}),
            (node.events, {"after": 0}),
            (node.read_table, {"consistency": "local"}),
            (node.drain, {"end_in_ms": 1_000}),
            (node.failover_all, {"owner": "vpn-1"}),
            (node.transfer_leadership, {"to": "vpn-1"}),
        ]:
            wrong += await wrong_outcomes(method, **good)

        def change_table(version, name, value):
            return node.change_table(version, {name: value})

        def change_map(member):
            return node.change_map(known._replace(version=known.version + 1, members=(member,)))

        known = await done(node.cluster_map())
        wrong += await wrong_outcomes(change_table, version=0, name="client/alice", value=b"entry")
        for weight in (Decimal(1), 2**64):
            with pytest.raises(InvalidArgument, match=r"^map: "):
                await done(change_map(Member("vpn-1", "127.0.0.1:7400", weight=weight)))
        assert wrong == []
        assert await done(node.get("alice")) == session


@pytest.mark.parametrize("has_to_wait", [False, True], ids=["at once", "from the line"])
async def test_a_request_that_escapes_validation_fails_without_keeping_its_slot(has_to_wait, monkeypatch):
    monkeypatch.setattr(calls, "WORKER_ENDS_SENT_MAX", 1)
    async with opened("WorkerHost") as host, asyncio.timeout(60):
        await host.login("alice", binding=BINDING)
        request = {"op": "end", "session_id": "alice", "created_at_ms": Decimal(1), "timeout_ms": None}
        before = [host.end("nobody")] if has_to_wait else []
        unsendable = host._worker._call(Call(request, "alice"))
        *_, refusal, found = await asyncio.gather(*before, unsendable, host.end("alice"), return_exceptions=True)
        assert (type(refusal), refusal.field, found) == (InvalidArgument, "created_at_ms", True)
