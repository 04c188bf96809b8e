"""The server as one of several worker processes alongside `raftstore run`. Only its host and its sockets differ.

All workers of a node listen at its public address, where the kernel picks one for each client. But a session that
arrives without its client can go to any worker. So each worker also has a port of its own for `Data`, and names it in
`Bound`.
"""

import asyncio
import signal
from functools import partial

from raftstore import ClusterConfig, WorkerHost

from .keys import NodeKeys
from .ledger import Ledger
from .protocol import Address, Data, Goodbye, Message, parse_address, send_or_drop
from .server import Server, public_address


class WorkerServer(Server):
    """Shares the public address with the other workers, and passes packets on its own port."""

    async def listen(self, *, reuse_port: bool = True) -> None:
        host, _ = parse_address(self.address)
        loop = asyncio.get_running_loop()
        self._own_udp, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(host, 0))
        self.tunnel_address = f"{host}:{self._own_udp.get_extra_info('sockname')[1]}"
        await super().listen(reuse_port=reuse_port)

    def close(self) -> None:
        super().close()
        self._own_udp.close()

    def _send(self, message: Message, remote: Address) -> None:
        """A client's NAT lets in only what comes from an address that the client has sent to."""
        send_or_drop(self._own_udp if isinstance(message, Data | Goodbye) else self._udp, message, remote)


async def run_worker(config: ClusterConfig, node_id: str, keys: NodeKeys, ledger: Ledger) -> None:
    """Serve until SIGTERM. The host connects whenever the node is running, so a worker outlives a node restart."""
    socket = str(config.node(node_id).api)
    server = WorkerServer(partial(WorkerHost, socket), public_address(config, node_id), keys, ledger)
    await server.listen()
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    await stopping.wait()
    assert isinstance(server.host, WorkerHost)
    await server.host.stop()  # The other workers get its sessions. If its node stopped next, it would pass drain=True.
    await server.finish()
