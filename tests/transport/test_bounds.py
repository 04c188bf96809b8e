"""Nothing that a peer, an unauthenticated client or the host does has unbounded cost, and the node recovers."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftstore.protocol.codec import FRAME_BYTES_MAX, FrameType, encode_frame, frame_header
from raftstore.testing.waiting import until
from raftstore.transport.counters import LinkEvent
from raftstore.transport.interfaces import Endpoint
from raftstore.transport.sockets import LOOKUPS_MAX, Resolver
from tests.support.links import QUICK, Pki, Stranger, linked, make, running

pytestmark = pytest.mark.real_clock

Run = Callable[[Callable[[], Any]], None]
AB = ("a", "b")


def test_a_slow_peer_is_dropped_and_memory_stays_bounded(run: Run, pki: Pki) -> None:
    """The node drops a peer that reads nothing once its queue is full, and never keeps more than the bound."""

    async def main() -> None:
        limits = replace(QUICK, send_queue_bytes_max=2 << 20, idle_timeout_ms=60_000)
        b = make(pki, "b", AB, limits=limits)
        async with running(b):
            slow = await Stranger.connect(b.bound, pki.node("a"))
            slow.hello("a")
            await until(lambda: b.links.connected())
            slow.writer.transport.pause_reading()  # type: ignore[attr-defined]
            payload, most, sent = bytes(64 << 10), 0, 0
            while b.links.send("a", payload):
                sent += 1
                info = b.links.peer_info("a")
                most = max(most, info.queued_bytes if info else 0)
                if sent % 8 == 0:
                    await asyncio.sleep(0)
                assert sent < 2_000, "never dropped"
            assert most <= (2 << 20) + (512 << 10)
            assert b.links.connected() == frozenset()
            await until(lambda: b.handler.downs() == [LinkEvent.SLOW_PEER])
            assert b.links.counters[LinkEvent.SLOW_PEER] == 1
            await slow.close()

    run(main)


def test_a_peer_that_pings_and_never_reads_is_dropped(run: Run, pki: Pki) -> None:
    """The answers to its pings are tiny, but they fill the queue like anything else."""

    async def main() -> None:
        limits = replace(QUICK, send_queue_bytes_max=2 << 20, idle_timeout_ms=60_000)
        b = make(pki, "b", AB, limits=limits)
        async with running(b):
            flood = await Stranger.connect(b.bound, pki.node("a"))
            flood.hello("a")
            await until(lambda: b.links.connected())
            flood.writer.transport.pause_reading()  # type: ignore[attr-defined]
            # With this the receive buffer is soon full.
            flood.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
            pings = encode_frame(FrameType.PING, bytes(8)) * 20_000
            with contextlib.suppress(OSError):
                while not b.handler.downs():
                    flood.writer.write(pings)
                    await asyncio.sleep(0)
                    if flood.writer.transport.get_write_buffer_size() < 1 << 20:
                        continue
                    await until(lambda: b.handler.downs() or flood.writer.transport.get_write_buffer_size() < 1 << 20)
            assert b.handler.downs() == [LinkEvent.SLOW_PEER]
            await flood.close()

    run(main)


def test_a_burst_below_the_bound_drops_no_peer(run: Run, pki: Pki) -> None:
    """Many megabytes sent in a burst reach a peer that reads."""

    async def main() -> None:
        # Heartbeats must not help to empty the queue.
        limits = replace(QUICK, ping_interval_ms=60_000, idle_timeout_ms=60_000)
        a, b = make(pki, "a", AB, limits=limits), make(pki, "b", AB, limits=limits)
        async with running(a, b):
            await linked(a, b)
            assert all(a.links.send("b", bytes(1 << 20)) for _ in range(24))
            await until(lambda: len(b.handler.messages("a")) == 24)
            assert a.handler.downs() == []

    run(main)


def test_one_frame_larger_than_the_queue_reaches_a_peer_that_reads(run: Run, pki: Pki) -> None:
    """An old log entry can be larger than the queue's current bound. It must not close the link."""

    async def main() -> None:
        limits = replace(QUICK, send_queue_bytes_max=1 << 16, idle_timeout_ms=60_000)
        a, b = make(pki, "a", AB, limits=limits), make(pki, "b", AB, limits=limits)
        async with running(a, b):
            await linked(a, b)
            assert a.links.send("b", bytes(8 << 20))
            a.links.flush()
            assert all(a.links.send("b", bytes(100)) for _ in range(10))
            await until(lambda: len(b.handler.messages("a")) == 11)
            assert a.handler.downs() == []

    run(main)


def test_a_silent_peer_is_dropped_as_idle(run: Run, pki: Pki) -> None:
    """A half-open connection stays open and silent. The node closes it after the idle timeout."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            mute = await Stranger.connect(b.bound, pki.node("a"))
            mute.hello("a")
            await until(lambda: b.links.connected())
            await until(lambda: b.handler.downs() == [LinkEvent.IDLE_PEER])
            await mute.ended()
            await mute.close()

    run(main)


def test_a_link_that_keeps_stalling_after_its_hello_names_the_mtu(
    run: Run, pki: Pki, caplog: pytest.LogCaptureFixture
) -> None:
    """This is the symptom of a path that passes the small packets of a handshake but drops large ones."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            for count in (1, 2, 3):
                assert "MTU" not in caplog.text
                mute = await Stranger.connect(b.bound, pki.node("a"))
                mute.hello("a")
                await until(lambda count=count: b.handler.downs() == [LinkEvent.IDLE_PEER] * count)
                await mute.close()
            assert "MTU" in caplog.text
            [problem] = b.links.stalls.problems(b.links.clock.now_ns())
            assert "link to a" in problem and "MTU" in problem
            assert b.links.stalls.problems(b.links.clock.now_ns() + 3_600 * 10**9) == []

    run(main)


def test_an_idle_link_between_live_nodes_stays_up(run: Run, pki: Pki) -> None:
    """Heartbeats alone keep a link up, and the handler does not see them."""

    async def main() -> None:
        limits = replace(QUICK, ping_interval_ms=20, idle_timeout_ms=150)
        a, b = make(pki, "a", AB, limits=limits), make(pki, "b", AB, limits=limits)
        async with running(a, b):
            await linked(a, b)
            since = asyncio.get_running_loop().time()
            await until(lambda: asyncio.get_running_loop().time() > since + 0.6)
            assert [kind for kind, _, _ in a.handler.events + b.handler.events] == ["up", "up"]

    run(main)


def test_a_frozen_process_is_detected_and_comes_back(run: Run, pki: Pki, tmp_path: Path) -> None:
    """A stopped process keeps its sockets open. The node drops it as idle and reconnects when it resumes."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            process = _peer_process(pki, b.bound.port)
            try:
                await until(lambda: b.links.connected(), "the process is linked")
                process.send_signal(signal.SIGSTOP)
                await until(lambda: b.handler.downs() == [LinkEvent.IDLE_PEER])
                process.send_signal(signal.SIGCONT)
                await until(lambda: b.links.connected(), "the process is linked again")
            finally:
                process.kill()
                process.wait()

    run(main)


def _peer_process(pki: Pki, port: int) -> subprocess.Popen[bytes]:
    files = pki.node("a")
    code = f"""
        import asyncio
        from raftstore.system.clock import SystemClock
        from raftstore.transport.hello import LocalIdentity
        from raftstore.transport.links import PeerLinks
        from raftstore.transport.interfaces import Endpoint, LinkLimits
        from raftstore.transport.tls import TlsFiles

        class Handler:
            def peer_connected(self, *_): pass
            peer_disconnected = receive = peer_connected
            def end_of_inputs(self): pass

        async def main():
            links = PeerLinks(
                local=LocalIdentity("test", "a", 5, 6), peers={{"b": Endpoint("127.0.0.1", {port})}},
                bind=Endpoint("127.0.0.1", 0), tls=TlsFiles({str(files.ca)!r}, {str(files.cert)!r}, {str(files.key)!r}),
                handler=Handler(), clock=SystemClock(), limits=LinkLimits(ping_interval_ms=40, idle_timeout_ms=400),
            )
            await links.start()
            await asyncio.sleep(30)

        asyncio.run(main())
    """
    return subprocess.Popen([sys.executable, "-c", textwrap.dedent(code)], cwd=_root())


def _root() -> Path:
    return Path(__file__).parents[2]


def test_a_huge_frame_of_a_member_cuts_it_off(run: Run, pki: Pki) -> None:
    """If a frame announces a length beyond the bound, the node closes the link and reads none of it."""

    async def main() -> None:
        b = make(pki, "b", AB)
        async with running(b):
            huge = await Stranger.connect(b.bound, pki.node("a"))
            huge.hello("a")
            await until(lambda: b.links.connected())
            huge.writer.write(frame_header(FrameType.MESSAGE, FRAME_BYTES_MAX + 1))
            await until(lambda: b.handler.downs() == [LinkEvent.FRAME_TOO_BIG])
            await huge.ended()
            await huge.close()

    run(main)


def test_a_hanging_name_server_delays_nothing_else(run: Run, pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lookup that never ends delays neither other links nor other work in threads."""
    released = threading.Event()
    real = socket.getaddrinfo

    def hang(host: str, *rest: Any, **more: Any) -> Any:
        if host == "hangs.invalid":
            released.wait(20)
        return real(host, *rest, **more)

    async def main() -> None:
        limits = replace(QUICK, handshake_timeout_ms=100)
        a, b = make(pki, "a", "abc", limits=limits), make(pki, "b", "abc", limits=limits)
        try:
            async with running(a, b):
                a.locate("c", Endpoint("hangs.invalid", 7400))
                await until(lambda: a.links.counters[LinkEvent.DIAL_FAILED] >= 12)
                assert await asyncio.to_thread(lambda: "done") == "done"
                await linked(a, b)
        finally:
            released.set()

    monkeypatch.setattr(socket, "getaddrinfo", hang)
    run(main)


def test_a_hanging_name_server_does_not_keep_a_process_from_exiting() -> None:
    """The process does not wait for lookups that it has started."""
    code = """
        import asyncio, socket, time
        from raftstore.testing.waiting import until
        from tests.support.links import NOWHERE, Endpoint, make
        asked = []
        def hang(host, *rest, **more):
            asked.append(host)
            time.sleep(600)
        socket.getaddrinfo = hang

        async def main():
            links = make(None, "a", "ab", bind=Endpoint("localhost", 7400)).links
            starting = asyncio.create_task(links.start())
            await until(lambda: asked)
            starting.cancel()
            await links.close()
            print("closed")

        asyncio.run(main())
    """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code)],
        capture_output=True,
        text=True,
        timeout=60,
        cwd=_root(),
        env=os.environ | {"PYTHONPATH": str(_root())},
    )
    assert (done.returncode, done.stdout) == (0, "closed\n"), done.stderr


def test_unauthenticated_connections_are_bounded_and_members_still_get_in(run: Run, pki: Pki) -> None:
    """When too many unauthenticated connections are open, the node closes the oldest. So a member still gets in."""

    async def main() -> None:
        limits = replace(QUICK, strangers_max=8, handshake_timeout_ms=20_000)
        b = make(pki, "b", AB, limits=limits)
        async with running(b):
            idle: list[socket.socket] = []
            for _ in range(100):
                idle.append(socket.create_connection(b.bound))
                await asyncio.sleep(0)
                assert len(b.links._listener.strangers) <= 8
            await until(lambda: b.links.counters[LinkEvent.ACCEPT_LIMIT] >= 92)
            a = make(pki, "a", AB)
            async with running(a):
                a.locate("b", b.bound)
                await linked(a, b)
            for sock in idle:
                sock.close()
            await until(lambda: len(b.links._listener.strangers) == 0)

    run(main)


def test_a_flood_of_connections_is_accepted_at_a_bounded_rate(run: Run, pki: Pki) -> None:
    """The node accepts a few connections at a time and pauses in between."""

    async def main() -> None:
        b = make(pki, "b", AB, limits=replace(QUICK, accept_interval_ms=20))
        async with running(b):
            loop = asyncio.get_running_loop()
            began = loop.time()
            clients = [socket.create_connection(b.bound) for _ in range(24)]
            await until(lambda: len(b.links._listener.strangers) == 24)
            # The 24 connections come in three groups with a pause of eight intervals after each of the first two.
            assert loop.time() - began >= 0.3
            for client in clients:
                client.close()

    run(main)


def test_a_listening_socket_that_fails_is_reopened_on_its_port(run: Run, pki: Pki) -> None:
    """The node notices and replaces the dead socket. Existing links stay."""

    async def main() -> None:
        a, b = make(pki, "a", "abc"), make(pki, "b", "abc")
        async with running(a, b):
            await linked(a, b)
            bound = b.bound
            listening = b.links._listener._sockets[0]  # type: ignore[union-attr]
            listening.shutdown(socket.SHUT_RDWR)
            await until(lambda: b.links.counters[LinkEvent.LISTEN_LOST] >= 1)

            def reachable() -> bool:
                with contextlib.suppress(ConnectionError):
                    socket.create_connection(bound).close()
                    return True
                return False

            await until(reachable)
            assert b.bound == bound
            assert a.links.connected() == {"b"}

    run(main)


def test_a_node_recovers_from_running_out_of_descriptors(pki: Pki) -> None:
    """Meanwhile the node closes new connections and logs that once. Later, members reconnect."""
    code = """
        import asyncio, logging, os, resource, socket, sys
        from pathlib import Path
        from raftstore.testing.waiting import until
        from tests.support.links import Pki, LinkEvent, TlsFiles, linked, make, running
        logging.basicConfig(stream=sys.stdout, level=logging.WARNING)

        class Given(Pki):
            def __init__(self, directory):
                self.directory = directory

        async def main():
            pki = Given(Path(sys.argv[1]))
            a, b = make(pki, "a", "ab"), make(pki, "b", "ab")
            await b.links.start()
            clients = [socket.socket() for _ in range(3)]
            resource.setrlimit(resource.RLIMIT_NOFILE, (60, 60))
            hogs = []
            try:
                while True:
                    hogs.append(os.open(os.devnull, os.O_RDONLY))
            except OSError:
                pass
            for client in clients:
                client.connect(b.bound)
            await until(lambda: b.links.counters[LinkEvent.FD_EXHAUSTED] >= 3, "exhausted")
            for client in clients:
                client.setblocking(False)
                async with asyncio.timeout(5):
                    assert await asyncio.get_running_loop().sock_recv(client, 1) == b"", "turned away"
                client.close()
            os.close(hogs.pop())
            for hog in hogs:
                os.close(hog)
            async with running(a):
                a.locate("b", b.bound)
                await linked(a, b)
            await b.links.close()
            print("recovered")

        if sys.argv[2] == "uvloop":
            import uvloop
            uvloop.run(main())
        else:
            asyncio.run(main())
    """
    pki.node("a"), pki.node("b")
    for loop in ("asyncio", "uvloop"):
        done = subprocess.run(
            [sys.executable, "-c", textwrap.dedent(code), str(pki.directory), loop],
            capture_output=True,
            text=True,
            timeout=40,
            cwd=_root(),
            env=os.environ | {"PYTHONPATH": str(_root())},
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert done.stdout.count("out of file descriptors") == 1
        assert "recovered" in done.stdout


async def test_a_second_lookup_needs_no_new_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process may run out of threads while its node still has to reconnect."""

    def start(_thread: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    resolver = Resolver(timeout_s=5)
    first = await resolver.resolve(Endpoint("localhost", 1))
    monkeypatch.setattr(threading.Thread, "start", start)
    assert await resolver.resolve(Endpoint("localhost", 1)) == first
    monkeypatch.undo()
    resolver.close()


async def test_a_process_without_a_free_thread_looks_names_up_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """The dialer treats this as a failed attempt and continues. Any other error would stop it permanently."""

    def start(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    resolver = Resolver(timeout_s=5)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        for _ in range(LOOKUPS_MAX + 1):
            with pytest.raises(OSError, match="can't start new thread"):
                await resolver.resolve(Endpoint("localhost", 1))
    assert await resolver.resolve(Endpoint("localhost", 1))
    resolver.close()
