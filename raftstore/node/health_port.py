"""Serves the health checks over plain HTTP, for load balancers and probes that have no certificate.

Anyone who can reach the port can query it, so the response only says whether the check passes, and each connection gets
a single request. The `Listener` treats all of them as unauthenticated, and limits their number and rate.
"""

import asyncio
import logging
import re
import socket
from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Protocol, cast

from raftstore.config import ClusterConfig
from raftstore.errors import RaftstoreError
from raftstore.members import WITNESS
from raftstore.transport.counters import Notices
from raftstore.transport.interfaces import Accepted, AcceptLimits, Endpoint
from raftstore.transport.listener import Listener

PROBES_AT_ONCE_MAX = 64  # concurrent connections; beyond that, the oldest from the busiest address is closed
PROBE_BYTES_MAX = 4_096  # A longer request gets status 431.
PROBE_TIMEOUT_S = 3.0  # A connection to `health_port` is closed after this time.
BODIES = {HTTPStatus.OK: "ok\n", HTTPStatus.SERVICE_UNAVAILABLE: "not ok\n"}

_LIVEZ = b"/livez"
_REQUEST = re.compile(rb"(?:GET|HEAD) (/livez|/readyz|/settledz)(\?\S*)? HTTP/1\.[01]\r?\n")
_END_OF_HEAD = re.compile(rb"\n\r?\n")

log = logging.getLogger("raftstore.admin")


class Checked(Protocol):
    """What the port asks of a `Node`."""

    def alive(self) -> list[tuple[str, bool, str]]:
        """Return the checks of `/livez`."""

    def ready(self) -> list[tuple[str, bool, str]]:
        """Return the checks of `/readyz`."""

    def settled(self) -> list[tuple[str, bool, str]]:
        """Return the checks of `/settledz`."""


def ports_of_service(config: ClusterConfig, node_id: str, own_port: int) -> dict[int, str]:
    """Return the ports of `raftstore run`: `own_port` and, unless the node is a witness, `wireguard.health_port`."""
    ports = {own_port: "--health-port"}
    if config.wireguard is not None and config.node(node_id).role != WITNESS:
        ports[config.wireguard.health_port] = "wireguard.health_port"
    return ports


class HealthPort:
    """Listens on all addresses. `ports` has the name of each port's setting, for messages. Port 0 is skipped.

    Until `node` is set, the process is alive but not ready, because restarting a node that is waiting at boot would not
    help.
    """

    def __init__(self, node_id: str, ports: Mapping[int, str]) -> None:
        self.node: Checked | None = None
        self._listeners = [
            Listener(
                f"the health port of {node_id}",
                setting,
                Endpoint(_every_address(), port),
                partial(_HealthConnection, self._passes),
                tls=None,
                limits=AcceptLimits(strangers_max=PROBES_AT_ONCE_MAX),
                count=lambda event: None,
                notices=Notices(log),
                stranger_notices=Notices(log),
            )
            for port, setting in ports.items()
            if port
        ]

    async def open(self) -> None:
        """Start listening. Raises TransportError if a port is in use."""
        for listener in self._listeners:
            await listener.start()

    async def close(self) -> None:
        """Stop listening."""
        for listener in self._listeners:
            await listener.close()

    def _passes(self, path: bytes) -> bool:
        if self.node is None:
            return path == _LIVEZ
        try:
            checks = _checks(self.node, path)
        except RaftstoreError:  # The node has stopped.
            return False
        return all(is_good for _, is_good, _ in checks)


def _checks(node: Checked, path: bytes) -> list[tuple[str, bool, str]]:
    if path == _LIVEZ:
        return node.alive()
    return node.ready() if path == b"/readyz" else node.settled()


class _HealthConnection(Accepted):
    """One connection, which is closed after the first response."""

    def __init__(self, passes: Callable[[bytes], bool]) -> None:
        super().__init__()
        self._passes = passes
        self._head = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._deadline = asyncio.get_running_loop().call_later(PROBE_TIMEOUT_S, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        self._head += data[: PROBE_BYTES_MAX - len(self._head)]
        if _END_OF_HEAD.search(self._head):
            self._answer(self._status())
        elif len(self._head) == PROBE_BYTES_MAX:
            self._answer(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)

    def _status(self) -> HTTPStatus:
        request = _REQUEST.match(self._head)
        if request is None:
            return HTTPStatus.NOT_FOUND
        return HTTPStatus.OK if self._passes(request[1]) else HTTPStatus.SERVICE_UNAVAILABLE

    def _answer(self, status: HTTPStatus) -> None:
        body = BODIES.get(status, "this port answers only GET /livez, GET /readyz and GET /settledz\n")
        fields = f"Content-Type: text/plain\r\nContent-Length: {len(body)}\r\nConnection: close"
        if self._head.startswith(b"HEAD "):
            body = ""
        self._transport.write(f"HTTP/1.1 {status.value} {status.phrase}\r\n{fields}\r\n\r\n{body}".encode())
        self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self.end_greeting()


def _every_address() -> str:
    """Return "::", which includes IPv4, unless the kernel has no IPv6."""
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError:
        return "0.0.0.0"
    return "::"
