"""A TCP relay that forwards lines between a client and an inside host, over one connection for each account.

Usage: python -m examples.relay.server CLUSTER_CONF NODE_ID

A client first sends "ACCOUNT PORT", and gets "ready". The inside host listens at that port of this machine. A real
relay must authenticate the account, such as with TLS, and restrict where it may connect.
"""

import asyncio
import signal
import sys
from contextlib import closing, suppress

from examples.recipes.resume import resume_or_log_in
from raftstore import Binding, ClusterConfig, Node, RaftstoreError, SessionHandle, SessionHost

INSIDE_HOST = "127.0.0.1"
IDLE_S = 300  # A session lasts until its handle is closed, so disconnect silent clients.


class Relay:
    def __init__(self, node: Node) -> None:
        self._host = SessionHost(node, on_release=self.hang_up, release_veto=False)
        self._clients: dict[SessionHandle, asyncio.StreamWriter] = {}

    def hang_up(self, handle: SessionHandle) -> None:
        """Tell the client to reconnect. This stops no packet in time, because after a pause packets come first."""
        if handle in self._clients:
            self._clients[handle].transport.abort()

    def may_pass(self, handle: SessionHandle) -> bool:
        return handle.is_live

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection of a client."""
        try:
            account, port = (await asyncio.wait_for(reader.readline(), IDLE_S)).decode().split()
            binding = Binding("relay", "tcp", "{}:{}".format(*writer.get_extra_info("peername")))
            handle, _ = await resume_or_log_in(self._host, account, binding)
            async with handle:
                await self._relay(handle, reader, writer, int(port))
        except (RaftstoreError, OSError, ValueError, OverflowError) as problem:
            print(f"closing a connection: {problem!r}", file=sys.stderr)
        finally:
            writer.close()

    async def _relay(
        self, handle: SessionHandle, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter, port: int
    ) -> None:
        from_inside, to_inside = await asyncio.open_connection(INSIDE_HOST, port)
        to_client.write(b"ready\n")
        self._clients[handle] = to_client
        try:
            await asyncio.gather(
                self._forward(handle, from_client, to_inside), self._forward(handle, from_inside, to_client)
            )
        finally:
            del self._clients[handle]

    async def _forward(self, handle: SessionHandle, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        """Copy lines in one direction. Closing the target ends the other direction too."""
        with closing(target), suppress(OSError, ValueError):
            while True:
                async with asyncio.timeout(IDLE_S):
                    line = await source.readline()
                    if not line or not self.may_pass(handle):
                        return
                    target.write(line)
                    await target.drain()


async def main(config_file: str, node_id: str) -> None:
    node = Node(ClusterConfig.load(config_file), node_id)
    address = node.config.node(node_id).public_address
    if address is None:
        sys.exit(f"{node_id} needs a public_address in {config_file}")
    server = await asyncio.start_server(Relay(node).serve, address.host, address.port)

    await node.start(wait_ms=None)
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    await stopping.wait()
    server.close()
    await node.stop()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    asyncio.run(main(*sys.argv[1:]))
