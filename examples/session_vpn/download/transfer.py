"""One TCP connection from the inside host to the client, which carries random bytes until it is told to finish."""

import asyncio
import hashlib
import os
import socket
import time

from raftstore.testing.network import INSIDE, GatewayNetwork

SERVER = (INSIDE[0], 8080)
CHUNK_BYTES = 4_096
CHUNK_EVERY_S = 0.02  # slow, so that the download needs little CPU time


class Transfer:
    """Both ends run in this process, with sockets on their own hosts."""

    def __init__(self, net: GatewayNetwork) -> None:
        self.sent = hashlib.sha256()
        self.received = hashlib.sha256()
        self.received_bytes = 0
        self.silence_s = 0.0  # the longest since `reset_silence`
        self._net = net
        self._heard_s = time.monotonic()
        self._is_finishing = False

    async def run(self) -> None:
        """Return when the client has read the end of the stream. Raises OSError if the connection breaks."""
        loop = asyncio.get_running_loop()
        with (
            self._net.inside.inside(lambda: socket.create_server(SERVER)) as listener,
            self._net.near.inside(socket.socket) as client,
        ):
            listener.setblocking(False)
            client.setblocking(False)
            await loop.sock_connect(client, SERVER)
            server, _ = await loop.sock_accept(listener)
            with server:
                await asyncio.gather(self._send(server), self._receive(client))

    def reset_silence(self) -> None:
        self._heard_s = time.monotonic()
        self.silence_s = 0.0

    def finish(self) -> None:
        self._is_finishing = True

    async def _send(self, server: socket.socket) -> None:
        while not self._is_finishing:
            chunk = os.urandom(CHUNK_BYTES)
            self.sent.update(chunk)
            await asyncio.get_running_loop().sock_sendall(server, chunk)
            await asyncio.sleep(CHUNK_EVERY_S)
        server.shutdown(socket.SHUT_WR)

    async def _receive(self, client: socket.socket) -> None:
        while chunk := await asyncio.get_running_loop().sock_recv(client, CHUNK_BYTES):
            self.received.update(chunk)
            self.received_bytes += len(chunk)
            self.silence_s = max(self.silence_s, time.monotonic() - self._heard_s)
            self._heard_s = time.monotonic()
