"""One TCP connection through a tunnel, on which the inside host sends to a client until the test ends it."""

import contextlib
import hashlib
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

from raftstore.testing.network import INSIDE
from tests.released.api import PATIENCE_S, until

BLOCK_BYTES = 16_384
SEND_EVERY_S = 0.02  # This leaves the CPU to the gateways.
FLOWING_BYTES = 300_000


class Download:
    """It starts with the `with` block, because a gateway must be serving the client then."""

    def __init__(self, server_host, client_host):
        self._hosts = server_host, client_host
        self._is_over = threading.Event()
        self._size = 0

    def __enter__(self):
        server_host, client_host = self._hosts
        with contextlib.ExitStack() as cleanup:
            pool = cleanup.enter_context(ThreadPoolExecutor(2))
            server = cleanup.enter_context(server_host.inside(lambda: socket.create_server((INSIDE[0], 0))))
            address = server.getsockname()
            reader = cleanup.enter_context(client_host.inside(lambda: socket.create_connection(address, PATIENCE_S)))
            server.settimeout(PATIENCE_S)
            writer = cleanup.enter_context(server.accept()[0])
            writer.settimeout(PATIENCE_S)
            cleanup.callback(self._is_over.set)
            self._sending = pool.submit(self._send, writer)
            self._receiving = pool.submit(self._receive, reader)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_):
        self._cleanup.close()

    def wait_flowing(self):
        """Wait until much more has arrived. Raises the connection's error if it has broken."""
        wanted = self._size + FLOWING_BYTES

        def has_arrived():
            for end in (self._sending, self._receiving):
                if end.done():
                    end.result()
            return self._size >= wanted

        until(has_arrived, "the download goes on")

    def finish(self):
        """End the download, and return the checksums of what was sent and of what has arrived."""
        self._is_over.set()
        return self._sending.result(), self._receiving.result()

    def _send(self, writer):
        checksum = hashlib.sha256()
        while not self._is_over.wait(SEND_EVERY_S):
            block = os.urandom(BLOCK_BYTES)
            writer.sendall(block)
            checksum.update(block)
        writer.shutdown(socket.SHUT_WR)
        return checksum.hexdigest()

    def _receive(self, reader):
        checksum = hashlib.sha256()
        while block := reader.recv(BLOCK_BYTES):
            checksum.update(block)
            self._size += len(block)
        return checksum.hexdigest()
