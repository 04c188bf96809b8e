"""Measures the machine itself: how fast it syncs a file, completes a round trip, and packs an op.

The figures of all systems should be read against these limits from the same run.

Syncs are measured twice: while nothing else runs, and alongside a busy low-priority process. On some virtual machines
an idle CPU notices the end of a sync milliseconds too late, at the next tick of its clock. Whether it does so
changes from one moment to the next. A working cluster keeps the CPUs awake, so a limit that was measured on an
idle machine could be too high, and every system would look too good against it.
"""

import asyncio
import contextlib
import os
import socket
import ssl
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgpack

from raftstore.config import ClusterConfig
from raftstore.ownership.batches import pack_op
from raftstore.protocol import ops
from raftstore.testing.child import EXIT_WAIT_S, dies_with_parent
from raftstore.testing.files import loopback_nodes, write_cluster
from raftstore.transport.tls import TlsFiles, client_context, server_context

PACKS = 2_000
SYNC_SAMPLES = 40
SYNC_PAGE_BYTES = 4_096
ECHO_SAMPLES = 500
ECHO_BYTES = 100
ECHO_TIMEOUT_S = 10.0
BINDING = ("t1", "udp", "198.51.100.7:51820")

Contexts = tuple[ssl.SSLContext, ssl.SSLContext]  # client, server


def op_bytes() -> bytes:
    """Return one transition as raftstore writes it into its log."""
    return pack_op(ops.reattach, 1, 1_700_000_000_000, ("0123456789abcdef" * 2, 1, BINDING, None))


async def measure(directory: Path) -> dict[str, float]:
    """Return the limits by name, each a median.

    `directory` must be empty, and on the file system that the nodes use.
    """
    contexts = tls_contexts(write_cluster(directory, loopback_nodes(("n1", "n2", "n3"))))
    op = op_bytes()
    fields = msgpack.unpackb(op)
    found = {
        "sync_op_idle_ms": await asyncio.to_thread(sync_ms, directory, len(op)),
        "tcp_round_trip_ms": await asyncio.to_thread(round_trip_ms, None),
        "tls_round_trip_ms": await asyncio.to_thread(round_trip_ms, contexts),
        "msgpack_us": _each_us(lambda: msgpack.unpackb(msgpack.packb(fields))),
        "op_bytes": float(len(op)),
    }
    with busy_beside():
        found["sync_op_ms"] = await asyncio.to_thread(sync_ms, directory, len(op))
        found["sync_page_ms"] = await asyncio.to_thread(sync_ms, directory, SYNC_PAGE_BYTES)
    return found


@contextlib.contextmanager
def busy_beside() -> Iterator[None]:
    """Run a busy loop at the lowest priority for the duration of the context.

    It runs in the session of this process, unlike the nodes. Some kernels first divide CPU time among sessions, so a
    low priority in another session would have no effect against this process.
    """
    spin = "import os\nos.nice(19)\nprint(flush=True)\nwhile True: pass"
    command = [*dies_with_parent(), sys.executable, "-c", spin]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as child:
        try:
            assert child.stdout is not None
            child.stdout.readline()  # It is now running at that priority.
            yield
        finally:
            child.kill()
            child.wait(EXIT_WAIT_S)


def _each_us(call: Callable[[], object]) -> float:
    samples = []
    for _ in range(PACKS):
        begun = time.perf_counter_ns()
        call()
        samples.append(time.perf_counter_ns() - begun)
    return statistics.median(samples) / 1_000


def sync_ms(directory: Path, size_bytes: int) -> float:
    """Return the median time in ms to write this many bytes and sync them. The file space is preallocated."""
    path = directory / "sync-probe"
    fd = os.open(path, os.O_CREAT | os.O_WRONLY, 0o600)
    try:
        os.pwrite(fd, bytes(size_bytes * SYNC_SAMPLES), 0)
        os.fsync(fd)
        samples = []
        for i in range(SYNC_SAMPLES):
            begun = time.perf_counter()
            os.pwrite(fd, bytes(size_bytes), i * size_bytes)
            os.fdatasync(fd)
            samples.append(time.perf_counter() - begun)
    finally:
        os.close(fd)
        path.unlink()
    return statistics.median(samples) * 1000


def tls_contexts(config: ClusterConfig) -> Contexts:
    """Return the TLS contexts that two nodes of that cluster would use."""
    one, other = (TlsFiles(config.ca_path, n.cert, n.key) for n in config.nodes[:2])
    return client_context(one), server_context(other)


def round_trip_ms(tls: Contexts | None) -> float:
    """Return the median round-trip time in ms of a small message between two threads.

    The connection uses TLS, or plain TCP if `tls` is None.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        echo = threading.Thread(target=_echo, args=(listener, tls), daemon=True)
        echo.start()
        with (
            socket.create_connection(listener.getsockname(), ECHO_TIMEOUT_S) as plain,
            plain if tls is None else tls[0].wrap_socket(plain) as sock,
        ):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            samples = []
            for _ in range(ECHO_SAMPLES):
                begun = time.perf_counter()
                sock.sendall(bytes(ECHO_BYTES))
                sock.recv(ECHO_BYTES)
                samples.append(time.perf_counter() - begun)
        echo.join()
    return statistics.median(samples) * 1000


def _echo(listener: socket.socket, tls: Contexts | None) -> None:
    plain, _ = listener.accept()
    with plain, plain if tls is None else tls[1].wrap_socket(plain, server_side=True) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError):
            while data := sock.recv(ECHO_BYTES):
                sock.sendall(data)
