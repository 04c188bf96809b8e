"""A minimal gateway. It embeds a raftstore node with its API, and answers UDP packets of sessions that the node owns.

A packet holds a number and a session id. If the node owns the session at that moment, the gateway answers with the
number, the node and the epoch of the session. The epoch is the fencing token that a resource would check.

`python -m jepsen_like.cluster.gateway CONFIG NODE HOST PORT` runs until SIGTERM.
"""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from typing import Any, cast

import uvloop

from raftstore.config import ClusterConfig
from raftstore.node.node import Node
from raftstore.service import configure_logging, serve

PACKET_BYTES_MAX = 256


class GatewayDataPath(asyncio.DatagramProtocol):
    """Answers "NUMBER SESSION" with "NUMBER NODE EPOCH SESSION", but only while the node owns the session."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, address: tuple[Any, ...]) -> None:
        number, _, session_id = data[:PACKET_BYTES_MAX].decode("ascii", "replace").partition(" ")
        epoch = self._node.owned_epoch(session_id)
        if epoch is not None and self._transport is not None:
            self._transport.sendto(f"{number} {self._node.node_id} {epoch} {session_id}".encode(), address)


@contextlib.asynccontextmanager
async def data_path(node: Node, host: str, port: int) -> AsyncIterator[None]:
    """Answer clients on this UDP port for the duration of the context."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: GatewayDataPath(node), local_addr=(host, port))
    try:
        yield
    finally:
        transport.close()


def main() -> None:
    config_path, node_id, host, port = sys.argv[1:5]
    configure_logging(node_id, "info", "text")
    work = serve(ClusterConfig.load(config_path), node_id, beside=lambda node: data_path(node, host, int(port)))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        failure = runner.run(work)
    sys.exit(0 if failure is None else 1)


if __name__ == "__main__":
    main()
