"""The life cycle of a link: it opens, carries messages in order, closes and reconnects. On asyncio and uvloop."""

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftstore.errors import TransportError
from raftstore.members import KnownMap
from raftstore.protocol.codec import FrameType
from raftstore.testing.waiting import until
from raftstore.transport.certs import issue_node
from raftstore.transport.counters import LinkEvent
from raftstore.transport.dialer import Dialer
from raftstore.transport.interfaces import Endpoint, LinkLimits
from raftstore.transport.tls import TlsContexts
from tests.support.links import ANY_PORT, CLUSTER, CLUSTER_ID, QUICK, Pki, Stranger, introduce, linked, make, running

Run = Callable[[Callable[[], Any]], None]
AB = ("a", "b")


def test_three_nodes_link_and_exchange_messages_in_order(run: Run, pki: Pki) -> None:
    """Each pair of nodes has one link. Messages of any size arrive complete and in order."""

    async def main() -> None:
        nodes = [make(pki, name, "abc") for name in "abc"]
        async with running(*nodes):
            for one in nodes:
                for other in nodes:
                    if one is not other:
                        await linked(one, other)
            sent = [bytes([n % 256]) * (n * 37 % 5_000) for n in range(400)] + [bytes(3 << 20)]
            for one in nodes:
                for payload in sent:
                    assert all(one.links.send(other.node_id, payload) for other in nodes if other is not one)
            for one in nodes:
                for other in nodes:
                    if one is not other:
                        await until(lambda o=other, i=one: len(o.handler.messages(i.node_id)) == len(sent))
                        assert other.handler.messages(one.node_id) == sent
            assert all(node.links.counters[LinkEvent.CONNECTED] == 2 for node in nodes)

    run(main)


def test_many_messages_of_one_step_are_one_batch(run: Run, pki: Pki) -> None:
    """Messages that are sent together go out in one write. The receiver's handler is notified after the last one."""

    async def main() -> None:
        a, b = (make(pki, name, AB) for name in AB)
        async with running(a, b):
            await linked(a, b)
            for n in range(100):
                a.links.send("b", b"%d" % n)
            a.links.flush()
            await until(lambda: len(b.handler.messages("a")) == 100)
            assert 1 <= b.handler.batches <= 3

    run(main)


def test_both_sides_know_whom_they_talk_to(run: Run, pki: Pki) -> None:
    """The hello, the address and the round-trip time are available."""

    async def main() -> None:
        a = make(pki, "a", AB, store_id=77)
        b = make(pki, "b", AB, known=lambda: KnownMap(CLUSTER_ID, 3, frozenset(AB), 1))
        async with running(a, b):
            await linked(a, b)
            info = b.links.peer_info("a")
            assert info is not None
            assert info.incarnation == a.local.incarnation
            assert b.handler.ups() == [a.local.hello(1)]
            assert a.handler.ups() == [b.local.hello(1)]
            assert (b.handler.ups()[0].store_id, a.handler.ups()[0].map_version) == (77, 3)
            assert info.address.startswith("127.0.0.1:")
            assert a.handler.ups()[0].node_id == "b"
            await until(lambda: (a.links.peer_info("b") or info).rtt_us is not None, "a round trip")
            await until(lambda: (a.links.peer_info("b") or info).rtt_min_us is not None, "several round trips")
            measured = a.links.peer_info("b")
            assert measured.rtt_min_us <= measured.rtt_us
            assert b.links.peer_info("c") is None
            assert not b.links.send("c", b"x")

    run(main)


def test_a_restarted_peer_is_linked_again(run: Run, pki: Pki) -> None:
    """The peer comes back with another address. The handler sees the end of the old link before the new one."""

    async def main() -> None:
        a, b = make(pki, "a", AB), make(pki, "b", AB)
        async with running(a, b):
            await linked(a, b)
            await b.links.close()
            await until(lambda: not a.links.connected())
            assert not a.links.send("b", b"lost")
            again = make(pki, "b", AB)
            async with running(again):
                introduce(a, again)
                await linked(a, again)
                kinds = [kind for kind, _, _ in a.handler.events]
                assert kinds == ["up", "down", "up"]
                assert a.handler.ups()[1].incarnation == again.local.incarnation

    run(main)


def test_a_newer_connection_supersedes_the_previous_one(run: Run, pki: Pki) -> None:
    """The old connection closes before the new one opens, and the handler gets none of its later frames."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            old = await Stranger.connect(b.bound, pki.node("a"))
            old.hello("a", generation=1)
            old.write(FrameType.MESSAGE, b"old 1")
            await until(lambda: b.handler.messages("a") == [b"old 1"])
            new = await Stranger.connect(b.bound, pki.node("a"))
            new.hello("a", generation=2)
            new.write(FrameType.MESSAGE, b"new 1")
            old.write(FrameType.MESSAGE, b"old 2")
            await until(lambda: b"new 1" in b.handler.messages("a"))
            old.write(FrameType.MESSAGE, b"old 3")
            await old.ended()
            kinds = [kind for kind, _, what in b.handler.events if what != b"old 2"]
            assert kinds == ["up", "message", "down", "up", "message"]
            assert b.handler.downs() == [LinkEvent.SUPERSEDED]
            after = b.handler.events[b.handler.events.index(("down", "a", LinkEvent.SUPERSEDED)) :]
            assert [what for kind, _, what in after if kind == "message"] == [b"new 1"]
            await old.close()
            await new.close()

    run(main)


def test_frames_already_read_from_a_dropped_connection_are_not_delivered(run: Run, pki: Pki) -> None:
    """If the handler drops a connection during a batch, it gets nothing of the rest of that batch."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            old = await Stranger.connect(b.bound, pki.node("a"))
            old.hello("a")
            await until(lambda: b.links.connected())
            b.handler.on_each = lambda peer, payload: b.links.drop(peer)
            for _ in range(5):
                old.writer.write(b"\0\0\0\2\5x")
            await old.ended()
            assert b.handler.messages("a") == [b"x"]
            assert b.handler.downs() == [LinkEvent.MALFORMED_MESSAGE]
            assert b.links.counters[LinkEvent.MALFORMED_MESSAGE] == 1
            await old.close()

    run(main)


def test_a_late_older_connection_does_not_supersede(run: Run, pki: Pki) -> None:
    """A connection that the same process dialed earlier, but that arrives later, is closed."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            new = await Stranger.connect(b.bound, pki.node("a"))
            new.hello("a", generation=5)
            await until(lambda: b.links.connected())
            old = await Stranger.connect(b.bound, pki.node("a"))
            old.hello("a", generation=4)
            await old.ended()
            assert b.links.counters[LinkEvent.SUPERSEDED] == 1
            assert b.handler.downs() == []
            assert b.links.connected() == {"a"}
            restarted = await Stranger.connect(b.bound, pki.node("a"))
            restarted.hello("a", generation=1, incarnation=8)
            await until(lambda: len(b.handler.ups()) == 2)
            for stranger in (old, new, restarted):
                await stranger.close()

    run(main)


def test_renewed_certificates_serve_the_next_connection(run: Run, tmp_path: Path) -> None:
    """The next connection uses a certificate that was replaced on disk, without a restart."""

    async def main() -> None:
        pki = Pki(tmp_path)
        a, b = make(pki, "a", AB), make(pki, "b", AB)
        async with running(a, b):
            await linked(a, b)
            renewed = issue_node(pki.ca, CLUSTER, "b")
            pki.put("b", renewed)
            pki.put("a", issue_node(pki.ca, CLUSTER, "a"))
            a.links.drop("b")
            await until(lambda: len(a.handler.ups()) == 2)
            shown = await Stranger.connect(b.bound, pki.node("a"))
            served = shown.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            assert served
            assert ssl.DER_cert_to_PEM_cert(served).encode() == renewed.cert_pem
            await shown.close()

    run(main)


def test_an_isolated_node_is_cut_from_exactly_the_named_peers(run: Run, pki: Pki) -> None:
    """`isolate` keeps the links to these peers down, whichever side dials. Other links stay, and it can be undone."""

    async def main() -> None:
        a, b, c = (make(pki, name, "abc") for name in "abc")
        async with running(a, b, c):
            for one, other in ((a, b), (a, c), (b, c)):
                await linked(one, other)
            b.links.isolate({"a", "c"})
            await until(lambda: not b.links.connected() and "b" not in a.links.connected() | c.links.connected())
            tries = b.links.counters[LinkEvent.ISOLATED]
            await until(lambda: b.links.counters[LinkEvent.ISOLATED] > tries + 2, "a keeps trying")
            assert not b.links.connected()
            assert a.links.connected() == {"c"}
            b.links.isolate(())
            await linked(a, b)
            await linked(b, c)

    run(main)


def test_insecure_links_work_on_loopback_and_nowhere_else(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    """Without certificates a node listens on loopback only, and logs which addresses it does not dial."""

    async def main() -> None:
        a, b = make(None, "a", AB), make(None, "b", AB)
        async with running(a, b):
            await linked(a, b)
            a.links.send("b", b"plain")
            await until(lambda: b.handler.messages("a") == [b"plain"])
            a.locate("b", Endpoint("10.0.0.9", 7400))
            a.links.drop("b")
            await until(lambda: "cannot reach 10.0.0.9:7400 and keeps trying: without certificates" in caplog.text)
            a.locate("b", Endpoint("10.0.0.9", 7400), b.bound)
            await until(lambda: len(a.handler.ups()) == 2, "the other address is used")
        with pytest.raises(TransportError, match="loopback"):
            await make(None, "a", AB, bind=Endpoint("0.0.0.0", 0)).links.start()

    run(main)


def test_certificates_of_the_api_change_nothing_for_insecure_links(run: Run, pki: Pki) -> None:
    """A node without TLS towards its peers may still serve its API with it."""

    async def main() -> None:
        a, b = make(None, "a", AB), make(None, "b", AB)
        async with running(a, b):
            await linked(a, b)
            for node in (a, b):
                node.links.certificates = TlsContexts(pki.node(node.node_id), CLUSTER, node.node_id)
            a.links.drop("b")
            await until(lambda: len(a.handler.ups()) == 2)
            await linked(a, b)

    run(main)


def test_a_bound_port_is_named_with_the_remedy(run: Run, pki: Pki) -> None:
    """The error names the node, the address and the reason. The links can still be closed."""

    async def main() -> None:
        a = make(pki, "a", AB)
        async with running(a):
            second = make(pki, "b", AB, bind=a.bound)
            with pytest.raises(TransportError, match=rf"^b cannot listen on {a.bound}: the address is in use \(by"):
                await second.links.start()
            await second.links.close()
        elsewhere = make(pki, "a", AB, bind=Endpoint("192.0.2.1", 0))
        with pytest.raises(TransportError, match="no such address on this machine"):
            await elsewhere.links.start()

    run(main)


def test_a_node_waits_for_its_name_server(
    run: Run, pki: Pki, addresses: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """The node logs the unknown name once and listens as soon as it resolves. Closing ends the wait."""

    async def main() -> None:
        addresses.clear()
        caplog.clear()
        asked = 0
        impatient = make(pki, "c", AB, bind=Endpoint("gateway.example", 0))
        async with running(impatient):
            asked = len(caplog.messages)
        assert asked == 1
        caplog.clear()
        a, b = make(pki, "a", AB), make(pki, "b", AB, bind=Endpoint("gateway.example", 0))
        async with running(a, b):
            [line] = [line for line in caplog.messages if "gateway.example" in line]
            assert "b cannot resolve gateway.example, which bind in cluster.conf names" in line
            addresses.append("192.0.2.1")
            await until(lambda: "no such address on this machine" in caplog.text)
            addresses[0] = "127.0.0.1"
            await until(lambda: b.bound.port)
            a.locate("b", Endpoint("127.0.0.1", b.bound.port))
            await linked(a, b)

    run(main)


def test_host_names_and_ipv6_are_dialed(run: Run, pki: Pki) -> None:
    """A peer is found by name and by IPv6 address."""

    async def main() -> None:
        a = make(pki, "a", AB)
        for bind, host in ((ANY_PORT, "localhost"), (Endpoint("::1", 0), "::1"), (Endpoint("::", 0), "127.0.0.1")):
            b = make(pki, "b", AB, bind=bind)
            try:
                await b.links.start()
            except TransportError as problem:
                if ":" in bind.host and "no such address" in str(problem):
                    continue  # This machine has no IPv6.
                raise
            a = make(pki, "a", AB)
            async with running(a):
                a.locate("b", Endpoint(host, b.bound.port))
                await linked(a, b)
            await b.links.close()

    run(main)


def test_sending_never_blocks_and_never_raises(run: Run, pki: Pki) -> None:
    """`send` returns False before start and after close, and for a message that is too large."""

    async def main() -> None:
        limits = replace(QUICK, frame_bytes_max=1_000)
        a, b = make(pki, "a", AB, limits=limits), make(pki, "b", AB, limits=limits)
        assert not a.links.send("b", b"early")
        async with running(a, b):
            await linked(a, b)
            assert not a.links.send("b", bytes(1_001))
            assert a.links.counters[LinkEvent.UNSENDABLE] == 1
            assert a.links.send("b", bytes(1_000))
            await until(lambda: b.handler.messages("a") == [bytes(1_000)])
        assert not a.links.send("b", b"late")
        assert a.handler.downs()[-1] in (LinkEvent.CLOSED_HERE, LinkEvent.PEER_CLOSED)

    run(main)


def test_what_was_sent_before_close_still_arrives(run: Run, pki: Pki) -> None:
    """A node that stops still delivers its last messages to peers that read."""

    async def main() -> None:
        a, b = make(pki, "a", AB), make(pki, "b", AB)
        async with running(a, b):
            await linked(a, b)
            words = [bytes(100_000), b"last"]
            assert all(a.links.send("b", word) for word in words)
            await a.links.close()
            await until(lambda: b.handler.downs() == [LinkEvent.PEER_CLOSED])
            assert b.handler.messages("a") == words

    run(main)


async def test_backoff_doubles_to_its_bound_and_resets_after_a_lasting_link() -> None:
    """While links fail or break quickly, a node dials less and less often."""
    dialer = Dialer(make(None, "a", AB, limits=LinkLimits(backoff_min_ms=50, backoff_max_ms=1_000)).links, "b", ())
    for bound in (50, 100, 200, 400, 800, 1_000, 1_000):
        assert bound / 2 <= dialer.backoff_ms(None) <= bound
    assert 500 <= dialer.backoff_ms(999) <= 1_000
    assert 25 <= dialer.backoff_ms(1_000) <= 50
    dialer.stop()


def test_closing_twice_or_before_start_is_harmless(run: Run, pki: Pki) -> None:
    """So a node whose start fails halfway can always close its links."""

    async def main() -> None:
        a = make(pki, "a", AB)
        await a.links.close()
        await a.links.start()
        await a.links.close()
        await a.links.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run(main)
