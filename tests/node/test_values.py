"""A session carries a small value for its next owner, and only callers that may control the session see it."""

import copy
import logging
import pickle

import pytest

from raftstore import Binding, InvalidArgument, Reason, Rejected, Session, local_cluster
from raftstore.testing.waiting import until

HOME, AWAY = Binding("t1", "udp", "198.51.100.7:51820"), Binding("t2", "udp", "203.0.113.9:4500")
KEY, NEXT_KEY = b"the-first-secret", b"the-next-secret"
PATIENCE_MS = 20_000

pytestmark = pytest.mark.usefixtures("without_tls")


async def backup(node):
    return b"".join([piece async for piece in node.snapshot()])


async def test_a_value_follows_its_session_to_the_end(caplog):
    caplog.set_level(logging.DEBUG)
    async with local_cluster(3) as nodes:
        first, second, third = nodes.values()
        named = []
        third.on_assigned(named.append)
        assert (await first.create("s", binding=HOME, value=KEY)).value == KEY
        moved = await second.attach("s", binding=AWAY, nonce=1, value=b"unused", timeout_ms=PATIENCE_MS, create=True)
        assert moved.value == KEY
        with pytest.raises(Rejected, match="OWNERSHIP_CONFLICT"):
            await first.set_value("s", expected_version=moved.state_version, value=NEXT_KEY)
        with pytest.raises(Rejected, match="VERSION_MISMATCH") as stale:
            await second.set_value("s", expected_version=1, value=NEXT_KEY)
        assert stale.value.session.value == KEY
        changed = await second.set_value("s", expected_version=moved.state_version, value=NEXT_KEY)
        assert changed.state_version == moved.state_version + 1 and second.owns("s")
        frozen = await second.migrate("s", expected_version=changed.state_version, to=third.node_id)
        await until(lambda: named)
        assert [session.value for session in (*named, *await third.list_sessions())] == [NEXT_KEY] * 2
        assert NEXT_KEY in await backup(first)
        ended = await first.terminate("s", expected_version=frozen.state_version, operator=True)
        assert ended.value is None and b"secret" not in await backup(first)
        shown = [repr(stale.value), repr(changed), changed.as_dict(), first.explain("s"), first.status()]
        async for event in first.events():
            shown.append(event)
            if event["event"] == "Terminated":
                break
        assert "ValueChanged" in str(shown) and "secret" not in f"{shown} {caplog.text}"


async def test_a_revived_session_has_only_the_value_of_that_call():
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        session = await node.attach("s", binding=HOME, value=KEY, create=True)
        assert session.value == KEY
        for value in (None, bytes(512), b""):
            await node.terminate("s", expected_version=session.state_version)
            session = await node.attach("s", binding=HOME, value=value, create=True)
            assert session.value == value
        assert (await node.set_value("s", expected_version=session.state_version, value=None)).value is None
        assert (await node.create(value=KEY)).value == KEY
        for wrong, problem in ((bytes(513), "has 513"), ("secret", r"use its encode\(\)$")):
            with pytest.raises(InvalidArgument, match=problem):
                await node.create("t", value=wrong)


async def test_as_a_tuple_a_session_with_a_value_is_like_any_other():
    async with local_cluster(1) as nodes:
        session = await nodes["vpn-1"].create("s", value=KEY)
    plain = Session(*session)
    assert (len(session), session, repr(session), plain.value) == (14, plain, repr(plain), None)
    copies = session._replace(epoch=9), copy.copy(session), pickle.loads(pickle.dumps(session))
    assert [one.value for one in copies] == [KEY] * 3


@pytest.mark.parametrize("strategy", ["shared", "sticky"])
async def test_a_refusal_says_where_clients_reach_the_owner(strategy):
    tables = {"a": {"public_address": "a.example:4500"}, "b": {}, "c": {}}
    async with local_cluster(tables, strategy=strategy) as nodes:
        a, b, _ = nodes.values()
        name = (await a.create(binding=HOME)).session_id
        for call in (b.attach(name, binding=AWAY, create=True), b.renew(name, expected_version=1)):
            with pytest.raises(Rejected) as refused:
                await call
            assert refused.value.reason is Reason.OWNERSHIP_CONFLICT
            assert refused.value.owner_address == refused.value.as_dict()["owner_address"] == "a.example:4500"
        assert b.explain(name)["owner_address"] == b.public_address("a") == "a.example:4500"
        assert a.public_address("b") is None
