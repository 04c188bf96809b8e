"""Faulty copies of the example VPN. `python wrong_nodes.py NAME ...` runs its commands with that server.

Their classification as faulty is model-labelled. Each differs from the example in one behavior.
"""

import contextlib
import sys
from collections import defaultdict

from examples.session_vpn import __main__ as commands
from examples.session_vpn import server, worker
from examples.session_vpn.protocol import BadPacket
from examples.session_vpn.tunnel import Tunnel
from raftstore import Rejected


class NeverAsks(server.Server):
    """Serves every session that it has ever bound."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        Tunnel.may_pass = lambda tunnel: True

    def drop(self, handle):
        """It keeps the tunnel."""


class AsksOnlyOwns(server.Server):
    """Keeps a tunnel for each connection, and serves them all while this node owns the session."""

    def __init__(self, make_host, *arguments):
        super().__init__(make_host, *arguments)
        (self.node,) = make_host.args
        self.connections = defaultdict(list)

    def serve(self, handle):
        super().serve(handle)
        if tunnel := self.tunnels.get(handle.session_id):
            self.connections[handle.session_id].append(tunnel)

    def _from_client(self, data, remote):
        for tunnel in self.connections[data.tunnel_id]:
            if self.node.owns(data.tunnel_id):
                with contextlib.suppress(BadPacket):
                    self._send(tunnel.channel.encrypt(tunnel.channel.decrypt(data)), tunnel.remote)


class Revives(server.Server):
    """Remembers the keys that it has seen, and logs their clients in again when their sessions have ended."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.values = {}

    def serve(self, handle):
        self.values[handle.session_id] = handle.value
        super().serve(handle)

    async def reconnect(self, request, user, remote):
        try:
            return await super().reconnect(request, user, remote)
        except Rejected as refusal:
            if refusal.reason != "SESSION_TERMINATED" or user.name not in self.values:
                raise
        return await self.host.login(user.name, binding=server.binding(remote), value=self.values[user.name])


class NeverTakesUp(server.Server):
    """Serves only clients that ask."""

    async def take_up(self, handle):
        """It waits for the client."""


class TrustsOnRelease(worker.WorkerServer):
    """A worker that forgets a tunnel when its handle has ended, but does not check the handle for each packet."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        Tunnel.may_pass = lambda tunnel: tunnel in self.tunnels.values()


if __name__ == "__main__":
    server.Server = worker.WorkerServer = globals()[sys.argv.pop(1)]
    commands.main()
