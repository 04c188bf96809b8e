"""A node closes and counts unauthenticated connections. If nodes disagree, both sides log why."""

import asyncio
import contextlib
import logging
import pickle
import random
import ssl
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raftstore.members import KnownMap
from raftstore.protocol.codec import FrameType, frame_header
from raftstore.testing.waiting import until
from raftstore.transport.certs import OPERATOR, Issued, issue_client, issue_node, revoked_path
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import RefusalReason
from raftstore.transport.interfaces import Endpoint
from tests.support.links import CLUSTER, CLUSTER_ID, QUICK, Peer, Pki, Stranger, context, linked, make, running

pytestmark = pytest.mark.slow

Run = Callable[[Callable[[], Any]], None]
AB = ("a", "b")
UNAUTHENTICATED = LinkEvent.UNAUTHENTICATED_PEER


async def closed_as(node: Peer, event: LinkEvent, stranger: Stranger, before: int = 0) -> None:
    await stranger.ended()
    await stranger.close()
    await until(lambda: node.links.counters[event] > before, f"{event} counted: {node.links.counters}")
    assert node.handler.events == []


def test_plain_bytes_and_plain_hellos_are_closed(run: Run, pki: Pki) -> None:
    """Without TLS not even a correct hello gets in."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            http = await Stranger.connect(b.bound)
            http.writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await closed_as(b, UNAUTHENTICATED, http)
            plain = await Stranger.connect(b.bound)
            plain.hello("a")
            await closed_as(b, UNAUTHENTICATED, plain, 1)

    run(main)


async def tls_stranger(address: Endpoint, made: ssl.SSLContext) -> None:
    """Connect and wait until the node closes, which it may do at any point of the handshake."""
    with contextlib.suppress(OSError, ssl.SSLError):
        reader, writer = await asyncio.open_connection(*address, ssl=made, server_hostname="")
        with contextlib.suppress(OSError, ssl.SSLError):
            assert await reader.read(100) == b""
        writer.transport.abort()
        with contextlib.suppress(OSError, ssl.SSLError):
            await writer.wait_closed()


def test_no_peer_gets_in_without_our_certificate_or_with_older_tls(run: Run, pki: Pki, tmp_path: Path) -> None:
    """Tries no certificate, TLS 1.2, an expired certificate, one from a foreign CA, and an API client's."""

    async def main() -> None:
        b = make(pki, "b", AB)
        none = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        none.check_hostname, none.verify_mode = False, ssl.CERT_NONE
        older = context(pki.node("a"))
        assert older is not None
        older.maximum_version = ssl.TLSVersion.TLSv1_2
        past = datetime.now(UTC) - timedelta(days=3_700)
        expired = context(pki.put("expired", issue_node(pki.ca, CLUSTER, "a", now=past)))
        foreign = context(Pki(tmp_path / "foreign").node("a"))
        client = context(pki.put("operator", issue_client(pki.ca, CLUSTER, "operator", OPERATOR)))
        async with running(b):
            for count, made in enumerate((none, older, expired, foreign, client), 1):
                assert made is not None
                await tls_stranger(b.bound, made)
                await until(lambda n=count: b.links.counters[UNAUTHENTICATED] == n, f"stranger {count} counted")
            assert b.handler.events == []
            assert b.links.connected() == frozenset()

    run(main)


def test_a_member_cannot_speak_for_another(run: Run, pki: Pki) -> None:
    """The node refuses a member that claims the name of another one, and counts it as unauthenticated."""

    async def main() -> None:
        c = make(pki, "c", "abc")
        async with running(c):
            liar = await Stranger.connect(c.bound, pki.node("b"))
            liar.hello("a")
            frame = await liar.frame()
            assert frame is not None
            assert frame[0] == FrameType.REFUSE
            await closed_as(c, UNAUTHENTICATED, liar)
            assert c.links.counters["HELLO_REFUSED.IDENTITY_MISMATCH"] == 1

    run(main)


def test_revoking_a_certificate_closes_its_connection_immediately(run: Run, tmp_path: Path) -> None:
    """The other node does not come back before it has a new certificate."""

    async def main() -> None:
        pki = Pki(tmp_path)
        a, b, c = (make(pki, name, "abc") for name in "abc")
        async with running(a, b, c):
            await linked(a, b)
            await linked(b, c)
            now = datetime.now(UTC).isoformat(timespec="seconds")
            revoked_path(pki.files("a").ca).write_text(f"a {now}  # stolen\n")
            await until(lambda: b.links.connected() == {"c"}, "the link ended")
            await until(lambda: b.links.counters["HELLO_REFUSED.REVOKED"] >= 3, "a has tried again")
            assert b.links.connected() == {"c"}
            ca = Issued.read(pki.files("ca").cert, pki.files("ca").key)
            pki.put("a", issue_node(ca, CLUSTER, "a"))
            await linked(a, b)

    run(main)


def test_the_refusal_of_a_backdated_certificate_gives_both_times(
    run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The refused node logs it too, and a certificate that starts at the second time is accepted."""

    async def main() -> None:
        pki = Pki(tmp_path)
        a, b = make(pki, "a", AB), make(pki, "b", AB)
        start = Issued.read(pki.files("a").cert, pki.files("a").key).certificates[0].not_valid_before_utc
        times = [f"{moment:%Y-%m-%dT%H:%M:%SZ}" for moment in (start, datetime.now(UTC))]
        revoked_path(pki.files("a").ca).write_text(f"a {times[1]}\n")
        async with running(a, b):
            await until(lambda: a.links.counters["REFUSED_BY_PEER"] and "is revoked" in caplog.text)
            assert f"it starts at {times[0]}, and those that start before {times[1]} are refused" in caplog.text
            assert "if your own CA backdates certificates, issue it again later" in caplog.text
            pki.put("a", issue_node(Issued.read(pki.files("ca").cert, pki.files("ca").key), CLUSTER, "a"))
            await linked(a, b)

    run(main)


def test_a_stolen_key_is_worth_nothing_once_it_is_revoked(run: Run, tmp_path: Path) -> None:
    """Until then its holder speaks for the node. Afterwards only the node itself does, with its new certificate."""

    async def main() -> None:
        pki = Pki(tmp_path)
        own = pki.node("a")
        stolen = pki.put("stolen", Issued.read(own.cert, own.key))
        a, b = make(pki, "a", AB), make(pki, "b", AB)

        async def lie(generation: int) -> Stranger:
            thief = await Stranger.connect(b.bound, stolen)
            thief.hello("a", generation=generation)
            thief.write(FrameType.MESSAGE, b"forged")
            return thief

        async with running(b):
            thief = await lie(1)
            await until(lambda: b.handler.messages("a") == [b"forged"])
            now = datetime.now(UTC).isoformat(timespec="seconds")
            revoked_path(own.ca).write_text(f"a {now}\n")
            await thief.ended()
            assert b.links.counters["HELLO_REFUSED.REVOKED"] == 1, "it did not end for its silence"
            ca = Issued.read(pki.files("ca").cert, pki.files("ca").key)
            pki.put("a", issue_node(ca, CLUSTER, "a"))
            async with running(a):
                a.locate("b", b.bound)
                await linked(a, b)
                again = await lie(2)
                await again.ended()
                assert b.links.counters["HELLO_REFUSED.REVOKED"] >= 2
                assert a.links.connected() == {"b"} and b.handler.messages("a") == [b"forged"]
                await thief.close()
                await again.close()

    run(main)


def test_the_dialer_checks_who_answers(run: Run, pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    """If another member answers at a peer's address, there is no link, and the log says who answered."""

    async def main() -> None:
        a, c = make(pki, "a", "abc"), make(pki, "c", "abc")
        async with running(a, c):
            await linked(a, c)
            a.locate("b", c.bound)
            await until(lambda: a.links.counters["HELLO_REFUSED.IDENTITY_MISMATCH"] >= 2)
            assert a.links.connected() == {"c"}
            # Once on each side.
            assert caplog.text.count("the address of b leads to c (check the peer addresses)") <= 2

    run(main)


def test_a_foreign_server_is_not_talked_to(run: Run, pki: Pki, tmp_path: Path) -> None:
    """If a server with a certificate from another CA answers, the node sends it nothing and counts it."""

    async def main() -> None:
        a, b = make(pki, "a", AB), make(Pki(tmp_path / "foreign"), "b", AB)
        async with running(a, b):
            await until(lambda: a.links.counters[UNAUTHENTICATED] >= 2)
            await until(lambda: b.links.counters[LinkEvent.HANDSHAKE_ABORTED] >= 2)
            assert a.handler.events == b.handler.events == []

    run(main)


@pytest.mark.parametrize(
    ("identity", "members", "reason"),
    [
        ({"known": lambda: KnownMap("cd" * 16, 1, frozenset("ab"))}, "ab", RefusalReason.OTHER_FOUNDING),
        ({"levels": (2, 3)}, "ab", RefusalReason.PROTOCOL_LEVEL),
        ({"cluster": "prod"}, "ab", RefusalReason.WRONG_CLUSTER),
        ({"known": lambda: KnownMap(CLUSTER_ID, 1, frozenset("b"))}, "ab", RefusalReason.NOT_A_MEMBER),
        ({}, "bc", RefusalReason.NOT_A_MEMBER),
    ],
)
def test_a_disagreement_is_refused_on_both_sides_and_logged_once(
    run: Run,
    pki: Pki,
    caplog: pytest.LogCaptureFixture,
    identity: dict[str, Any],
    members: str,
    reason: RefusalReason,
) -> None:
    """Both nodes log the reason once. They keep trying, because an operator may correct the configuration."""

    async def main() -> None:
        caplog.clear()
        insecure = "cluster" in identity  # a certificate of another cluster would not even start
        founded = KnownMap(CLUSTER_ID, 1, frozenset("ab")) if reason is RefusalReason.OTHER_FOUNDING else KnownMap()
        a = make(None if insecure else pki, "a", AB, known=lambda: founded)
        b = make(None if insecure else pki, "b", members, **identity)
        async with running(a, b):
            await until(lambda: b.links.counters[f"HELLO_REFUSED.{reason}"] >= 4, f"{b.links.counters}")
            await until(lambda: a.links.counters[LinkEvent.REFUSED_BY_PEER] >= 3)
            assert a.handler.events == b.handler.events == []
        lines = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
        assert len([line for line in lines if "this node refuses" in line and reason in line]) == 1
        assert len([line for line in lines if "the other node refuses" in line and reason in line]) == 1

    caplog.set_level(logging.INFO)
    run(main)


def test_nodes_that_refuse_each_other_log_it_once(run: Run, pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    """Both dial. So each node refuses the other one and is refused by it, in turn."""

    async def main() -> None:
        a, b = make(pki, "a", AB), make(pki, "b", AB, levels=(2, 3), limits=replace(QUICK, dial_delay_ms=20))
        async with running(a, b):
            for node in (a, b):
                await until(lambda counters=node.links.counters: counters["HELLO_REFUSED.PROTOCOL_LEVEL"] >= 3)
        lines = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
        assert len(lines) == 4, lines

    caplog.set_level(logging.INFO)
    run(main)


def test_a_node_that_dials_itself_reports_it(run: Run) -> None:
    """If a peer's address leads back to the node itself, the refusal says so."""

    async def main() -> None:
        a = make(None, "a", AB)
        async with running(a):
            a.locate("b", a.bound)
            await until(lambda: a.links.counters["HELLO_REFUSED.SELF_CONNECTION"] >= 1)
            assert a.handler.events == []

    run(main)


def test_messages_before_the_hello_are_never_delivered(run: Run, pki: Pki) -> None:
    """The node closes the connection of a member that sends a message first."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            hasty = await Stranger.connect(b.bound, pki.node("a"))
            hasty.write(FrameType.MESSAGE, b"first")
            await closed_as(b, LinkEvent.BAD_FRAME, hasty)

    run(main)


class Touch:
    """An object whose pickle creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return Path.touch, (self.path,)


def test_pickled_objects_run_nothing(run: Run, tmp_path: Path) -> None:
    """The node never unpickles: it refuses a pickle as a hello, and passes it on as plain bytes in a message."""

    async def main() -> None:
        b = make(None, "b", AB)
        poison = pickle.dumps(Touch(tmp_path / "touched"))
        async with running(b):
            first = await Stranger.connect(b.bound)
            first.write(FrameType.HELLO, poison)
            await first.ended()
            assert b.links.counters["HELLO_REFUSED.MALFORMED_HELLO"] == 1
            second = await Stranger.connect(b.bound)
            second.hello("a")
            second.write(FrameType.MESSAGE, poison)
            await until(lambda: b.handler.messages("a") == [poison])
            await first.close()
            await second.close()

    run(main)
    assert list(tmp_path.iterdir()) == []


def test_garbage_of_any_kind_closes_only_its_own_connection(run: Run, pki: Pki) -> None:
    """After random bytes at every stage of a connection, the node can still connect to its members."""

    async def main() -> None:
        b = make(pki, "b", AB)
        rng = random.Random(11)
        async with running(b):
            for turn in range(24):
                noise = await Stranger.connect(b.bound, pki.node("a") if turn % 3 else None)
                if turn % 3 == 2:
                    noise.hello("a", generation=turn + 1)
                noise.writer.write(rng.randbytes(rng.randrange(6, 3_000)))
                await noise.ended()
                await noise.close()
            assert b.handler.messages("a") == []
            await until(lambda: not b.links.connected())
            a = make(pki, "a", AB)
            async with running(a):
                a.locate("b", b.bound)
                await linked(a, b)

    run(main)


def test_a_hello_beyond_the_small_bound_is_cut_off(run: Run, pki: Pki) -> None:
    """Before its hello, a member may announce a frame of at most 4 KiB."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            greedy = await Stranger.connect(b.bound, pki.node("a"))
            greedy.writer.write(frame_header(FrameType.HELLO, 4_097))
            await closed_as(b, LinkEvent.FRAME_TOO_BIG, greedy)

    run(main)


def test_silent_and_slow_peers_hit_the_handshake_timeout(run: Run, pki: Pki) -> None:
    """The node disconnects a silent unauthenticated peer, and a member that never finishes its hello."""

    async def main() -> None:
        b = make(pki, "b", AB, limits=replace(QUICK, handshake_timeout_ms=150))
        async with running(b):
            silent = await Stranger.connect(b.bound)
            slow = await Stranger.connect(b.bound, pki.node("a"))
            slow.writer.write(b"\0\0")
            await closed_as(b, LinkEvent.HANDSHAKE_TIMEOUT, silent)
            await closed_as(b, LinkEvent.HANDSHAKE_TIMEOUT, slow, 1)
            await until(lambda: len(b.links._listener.strangers) == 0)

    run(main)
