"""Links follow the cluster map: who is connected, who dials whom, and what a node learns when it is removed."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raftstore.members import KnownMap
from raftstore.protocol.codec import FrameType, encode_frame
from raftstore.testing.waiting import until
from raftstore.transport.counters import LinkEvent
from tests.support.links import CLUSTER_ID, NOWHERE, QUICK, Pki, Stranger, linked, make, running

pytestmark = pytest.mark.slow

Run = Callable[[Callable[[], Any]], None]
AB = ("a", "b")
EAGER = replace(QUICK, dial_delay_ms=0)  # Both nodes dial at the same time.


def map_of(members: str, version: int) -> Callable[[], KnownMap]:
    """The hello of a node that has applied this map."""
    return lambda: KnownMap(CLUSTER_ID, version, frozenset(members))


def test_the_node_with_the_larger_id_dials_if_the_other_one_does_not(run: Run, pki: Pki) -> None:
    """It may be the only one that knows where the other one is."""

    async def main() -> None:
        a, b = make(pki, "a", AB), make(pki, "b", AB, limits=replace(QUICK, dial_delay_ms=20))
        async with running(a), running(b):  # so that neither learns where the other one is
            b.locate("a", a.bound)
            await linked(a, b)
            b.links.drop("a")
            await until(lambda: len(a.handler.ups()) == 2, "the connection is opened again")

    run(main)


def test_nodes_that_dial_each_other_simultaneously_keep_one_connection(run: Run, pki: Pki) -> None:
    """Each may close one connection that the other opened, and then both keep the same one."""

    async def main() -> None:
        nodes = [make(pki, name, "abcd", limits=EAGER) for name in "abcd"]
        async with running(*nodes):
            for one in nodes:
                for other in nodes:
                    if one is not other:
                        await linked(one, other)
            for one in nodes:
                for other in nodes:
                    if one is not other:
                        await until(lambda o=other, i=one: _passes(i, o), f"{one.node_id} reaches {other.node_id}")
            ends = [len(node.handler.downs()) for node in nodes]
            assert max(ends) <= 3, "at most one connection with each other node was given up"

    run(main)


def _passes(one: Any, other: Any) -> bool:
    one.links.send(other.node_id, b"x")
    one.links.flush()
    return bool(other.handler.messages(one.node_id))


def test_links_follow_the_members(run: Run, pki: Pki) -> None:
    """A node that leaves the map is disconnected and not dialed again. One that is added again is reconnected."""

    async def main() -> None:
        a, b, c = (make(pki, name, "abc") for name in "abc")
        async with running(b, c), running(a):
            both = {"a": (NOWHERE,), "b": (b.bound,), "c": (c.bound,)}
            a.links.follow(both)
            await linked(a, b)
            await linked(a, c)
            a.links.follow({"b": both["b"]})
            assert a.links.connected() == {"b"}
            assert not a.links.send("c", b"x")
            await until(lambda: a.handler.downs() == [LinkEvent.PEER_REMOVED])
            await until(lambda: len(a.links._dialer_tasks) == 1, "nobody dials c")
            a.links.follow(both)
            await linked(a, c)
            assert [hello.node_id for hello in a.handler.ups()].count("b") == 1

    run(main)


def test_links_may_follow_before_they_start(run: Run, pki: Pki) -> None:
    """Then the addresses of cluster.conf are not used."""

    async def main() -> None:
        a, b = make(pki, "a", AB), make(pki, "b", AB)
        async with running(b):
            a.links.follow({"b": (b.bound,)})
            try:
                await a.links.start()
                await linked(a, b)
            finally:
                await a.links.close()

    run(main)


def test_each_address_is_tried_until_the_peer_answers(run: Run, pki: Pki) -> None:
    """Nothing listens at the first address, and the second one now belongs to another node."""

    async def main() -> None:
        a, b, c = (make(pki, name, "abc") for name in "abc")
        async with running(a, b, c):
            await linked(a, b)
            a.locate("b", NOWHERE, c.bound, b.bound)
            a.links.drop("b")
            await until(lambda: len(a.handler.ups()) == 3)
            await linked(a, b)
            assert a.links.counters["HELLO_REFUSED.IDENTITY_MISMATCH"] == 1

    run(main)


def test_after_a_new_hello_nothing_from_the_previous_connections_arrives(run: Run, pki: Pki) -> None:
    """Not even frames that came with the message that gave the cluster id. The handler is notified after it."""

    async def main() -> None:
        known = KnownMap()
        b = make(pki, "b", "abc", known=lambda: known)
        c = make(pki, "c", "abc")
        during: list[int] = []

        def learn(_peer: str, _payload: bytes) -> None:
            nonlocal known
            known = KnownMap(CLUSTER_ID, 1, frozenset("abc"))
            b.links.greet_again()
            during.append(len(b.handler.downs()))
            assert b.links.connected() == frozenset()

        b.handler.on_each = learn
        async with running(b, c):
            await linked(b, c)
            a = await Stranger.connect(b.bound, pki.node("a"))
            a.hello("a")
            await until(lambda: b.links.connected() == {"a", "c"})
            c.links.send("b", b"never delivered")
            a.writer.write(encode_frame(FrameType.MESSAGE, b"x") * 5)
            c.links.flush()
            await a.ended()
            await a.close()
            await linked(b, c)
            assert [hello.cluster_id for hello in c.handler.ups()] == ["", CLUSTER_ID]
            assert b.handler.downs() == [LinkEvent.GREETS_AGAIN] * 2
            assert during == [0]
            assert len(b.handler.messages("a") + b.handler.messages("c")) == 1

    run(main)


@pytest.mark.parametrize("removed", AB)
def test_a_removed_node_learns_which_map_removed_it(run: Run, pki: Pki, removed: str) -> None:
    """This holds whichever node dialed. Here only a does."""

    async def main() -> None:
        (kept,) = set(AB) - {removed}
        nodes = {
            removed: make(pki, removed, AB, known=map_of("ab", 4)),
            kept: make(pki, kept, AB, known=map_of(kept, 7)),
        }
        async with running(*nodes.values()):
            await until(lambda: ("removed", kept, 7) in nodes[removed].handler.events)
            assert nodes[kept].handler.events == []

    run(main)


def test_a_new_node_keeps_trying_until_it_is_a_member(run: Run, pki: Pki) -> None:
    """The others may learn only later that it was added."""

    async def main() -> None:
        members = "b"
        a, b = make(pki, "a", AB), make(pki, "b", AB, known=lambda: map_of(members, 2)())
        async with running(a, b):
            await until(lambda: b.links.counters["HELLO_REFUSED.NOT_A_MEMBER"] >= 2)
            assert a.handler.events == []
            members = "ab"
            await linked(a, b)

    run(main)


def test_the_number_of_connected_unknown_nodes_is_bounded(run: Run) -> None:
    """Nodes with a newer map are accepted, and beyond the bound the oldest of them is dropped. Members stay."""

    async def main() -> None:
        b = make(None, "b", AB, limits=replace(QUICK, unknown_peers_max=3, idle_timeout_ms=60_000))
        async with running(b):
            strangers = []
            for name in ("a", "n1", "n2", "n3", "n4", "n5"):
                strangers.append(await Stranger.connect(b.bound))
                strangers[-1].hello(name, cluster_id=CLUSTER_ID, map_version=9)
                await until(lambda n=name: n in b.links.connected())
            assert b.links.connected() == {"a", "n3", "n4", "n5"}
            assert b.handler.downs() == [LinkEvent.ACCEPT_LIMIT] * 2
            for stranger in strangers:
                await stranger.close()

    run(main)
