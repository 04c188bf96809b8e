"""A subclass of `str`, `int` or `bytes` works as the value that it holds, in every interface."""

from enum import Enum, IntEnum, StrEnum
from unittest import mock

import pytest

from raftstore import (
    Binding,
    BlockingNode,
    ClusterConfig,
    Gateway,
    InvalidArgument,
    OpId,
    Reason,
    Session,
    SessionState,
    local_cluster,
    routing,
)
from raftstore.gateway import UserSpaceGate
from raftstore.members import Member
from raftstore.protocol.plain import plain
from raftstore.testing.waiting import until
from tests.support.interfaces import HOSTS, NODES, done, opened

BINDING = Binding("t1", "udp", "192.0.2.1:1")
OVERRIDDEN = (
    *("__str__", "__format__", "__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__", "__bool__", "__len__"),
    *("__int__", "__index__", "__bytes__", "__add__", "__radd__", "__mul__", "__getitem__", "encode", "startswith"),
)


def standard_enum(value):
    return (
        {str: StrEnum, int: IntEnum}[type(value)]("Word", {"NAME": value}).NAME if type(value) is not bytes else value
    )


def mixed_in_enum(value):
    """Its `str()` is "Word.NAME"."""
    return Enum("Word", {"NAME": value}, type=type(value)).NAME


def overriding(value):
    """Return a value whose own methods all fail, and which has another hash."""

    def fail(*_arguments, **_keywords):
        raise AssertionError(f"a method of the subclass was called for {value!r}")

    return type("Odd", (type(value),), dict.fromkeys(OVERRIDDEN, fail) | {"__hash__": object.__hash__})(value)


each_subclass = pytest.mark.parametrize("odd", [standard_enum, mixed_in_enum, overriding])


def odd_binding():
    return Binding(*map(overriding, BINDING))


@each_subclass
@pytest.mark.parametrize("value", ["alice", 7, b"key"])
def test_a_subclass_becomes_its_value(odd, value):
    assert (type(plain(odd(value))), plain(odd(value))) == (type(value), value)


@each_subclass
@pytest.mark.parametrize("kind", [Binding._make, tuple, list])
def test_the_parts_of_a_binding_become_their_values(odd, kind):
    converted = plain(kind(map(odd, BINDING)))
    assert ([type(part) for part in converted], converted) == ([str] * 3, kind(BINDING))


@pytest.mark.parametrize("value", [True, 1.0, bytearray(b"key"), mock.Mock(spec=str), OpId("vpn-1", 1, 1)], ids=type)
def test_another_type_is_left_for_its_field_to_refuse(value):
    assert plain(value) is value


@pytest.mark.parametrize("name", HOSTS)
async def test_a_host_takes_subclasses(name):
    odd = overriding
    timeout = {"timeout_ms": odd(30_000)}
    options = {"ttl_ms": odd(60_000), "on_release": lambda _: odd(b"last"), "release_veto": False}
    async with opened(name, **options) as host:
        more = {"value": odd(b"first"), "ttl_ms": odd(50_000), "policy": odd("terminate"), **timeout}
        first = await done(host.login(odd("alice"), binding=odd_binding(), **more))
        assert (first.session_id, first.binding, first.value) == ("alice", BINDING, b"first")
        assert (await done(host.sessions(prefix=odd("ali"), **timeout))).policy == "terminate"

        await done(first.save(odd(b"saved"), **timeout))
        await done(first.rebind(odd_binding()._replace(remote=odd("203.0.113.9:1")), **timeout))
        found = await done(host.get(odd("alice"), **timeout))
        assert (found.value, found.binding.remote, first.binding) == (b"saved", "203.0.113.9:1", found.binding)

        rebuilt = Session(*(odd(field) if type(field) in (str, int) else field for field in found))
        second = await done(host.reconnect(rebuilt, binding=odd_binding(), token=odd(b"once"), **timeout))
        third = await done(host.reconnect(rebuilt, binding=odd_binding(), counter=odd(1), ttl_ms=odd(9_000)))
        assert (second.value, third.is_live) == (b"last", True)

        assert await done(host.end(rebuilt, reason=odd("UNPAID"), **timeout))
        assert third.reason == "UNPAID"

        bob = await done(host.login("bob", binding=BINDING))
        await done(bob.logout(**timeout))
        await done(host.login("carol", binding=BINDING))
        assert await done(host.end(odd("carol"), reason=Reason.ACCESS_DENIED))


@pytest.mark.parametrize("name", NODES)
async def test_the_operations_take_subclasses(name):
    odd = overriding
    alice = odd("alice")
    timeout = {"timeout_ms": odd(30_000)}

    def after(session):
        return {"expected_version": odd(session.state_version), **timeout}

    async with opened(name) as node:
        more = {"value": odd(b"first"), "ttl_ms": odd(50_000), "policy": odd("terminate"), **timeout}
        session = await done(node.create(alice, binding=odd_binding(), **more))
        assert (session.session_id, session.binding, session.value) == ("alice", BINDING, b"first")
        session = await done(node.set_value(alice, value=odd(b"second"), **after(session)))
        session = await done(node.renew(alice, ttl_ms=odd(60_000), **after(session)))
        session = await done(node.detach(alice, reason=odd("IDLE"), **after(session)))
        assert (session.reason, session.value) == ("IDLE", b"second")
        session = await done(node.reattach(alice, binding=odd_binding(), nonce=odd(1), **after(session)))
        session = await done(node.attach(alice, binding=odd_binding(), nonce=odd(2), expected_epoch=odd(session.epoch)))
        assert await done(node.end(alice, reason=odd("UNPAID"), **timeout))
        assert (await done(node.get("alice"))).reason == "UNPAID"

        version = await done(node.change_table(odd(0), {odd("client/alice"): odd(b"entry")}))
        assert await done(node.read_table(consistency=odd("local"))) == (version, {"client/alice": b"entry"})

        known = await done(node.cluster_map())
        [member] = known.members
        wanted = known.with_member(Member(*member)._replace(weight=3))
        odd_member = Member(*map(odd, wanted.members[0]))
        changed = await done(node.change_map(wanted._replace(version=odd(wanted.version), members=(odd_member,))))
        assert changed.weights == {"vpn-1": 3}


@pytest.mark.parametrize("name", NODES)
async def test_the_reads_take_subclasses(name):
    odd = overriding
    alice = odd("alice")
    read = {"consistency": odd("linearizable"), "timeout_ms": odd(30_000)}
    async with opened(name) as node:
        session = await done(node.create("alice", binding=BINDING))
        assert await done(node.get(alice, **read)) == session
        selection = {"owner": odd("vpn-1"), "limit": odd(1), "after": odd("a"), "prefix": odd("ali")}
        for state in (odd("ATTACHED"), SessionState.ATTACHED):
            assert await done(node.list_sessions(state=state, **selection, **read)) == [session]
        assert await done(node.owns(alice, odd(session.epoch)))
        assert not await done(node.owns(alice, odd(session.epoch + 1)))
        assert await done(node.owned_epoch(alice)) == session.epoch
        assert (await done(node.promise(alice, odd(session.epoch), for_ms=odd(1))))["owns"]
        assert await done(node.preferred_owner(alice)) == "vpn-1"
        assert await done(node.public_address(odd("vpn-1"))) is None
        assert (await done(node.explain(alice)))["session"]["session_id"] == "alice"
        assert await done(node.outcome(OpId(odd("vpn-1"), odd(1), odd(1)))) is None
        cluster_id = await done(node.cluster_id())
        assert (await done(node.events(odd(0), cluster_id=odd(cluster_id))))["number"] == 1


@each_subclass
def test_a_node_takes_a_subclass_as_its_id(odd):
    config = ClusterConfig.from_dict({"cluster": "test", "node": [{"id": "vpn-1", "peer": "127.0.0.1:7400"}]})
    node = BlockingNode(config, odd("vpn-1"), health_port=odd(0)).asked_by(odd("alice"))
    assert (type(node.node_id), node.node_id) == (str, "vpn-1")


@each_subclass
def test_routing_takes_subclasses(odd):
    weights = {"vpn-1": 1, "vpn-2": 3}
    placement = routing.Placement({odd(node_id): odd(weight) for node_id, weight in weights.items()})
    minted = routing.mint(odd("vpn-1"), bytes)
    assert routing.is_minted(odd(minted))
    assert placement.named_node(odd(minted)) == "vpn-1"
    assert placement.preferred_node(odd("alice")) == routing.Placement(weights).preferred_node("alice")
    assert routing.FORMS["nginx"](placement) == routing.FORMS["nginx"](routing.Placement(weights))


def test_routing_refuses_another_type_by_its_name():
    with pytest.raises(InvalidArgument, match="session_id: must be str, not bytes"):
        routing.Placement({"vpn-1": 1}).preferred_node(b"alice")


@pytest.mark.slow
async def test_a_gateway_may_answer_with_subclasses():
    class OddGateway(Gateway):
        prefix = overriding("peer/")

        async def carry(self, session, entry):
            carried.add(session.session_id)

        async def release(self, session_id):
            carried.discard(session_id)

        async def endpoints(self):
            return {overriding(session_id): overriding("192.0.2.1:2") for session_id in carried}

    async def has_roamed():
        return (await node.get("alice")).binding.remote == "192.0.2.1:2"

    carried = set()
    async with local_cluster(1) as nodes, OddGateway(node := nodes["vpn-1"], gate=UserSpaceGate(node)):
        await node.change_table(node.table().version, {"peer/alice": b"10.0.0.2"})
        await node.attach("alice", binding=BINDING, create=True)
        await until(has_roamed)
