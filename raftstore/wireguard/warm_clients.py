"""The WireGuard side of the warm standby: it turns the clients of `raftstore/gateway/standby.py` into warm peers."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from raftstore.config import Address
from raftstore.gateway.data_path import WarmClient
from raftstore.gateway.loops import Loops
from raftstore.system.programs import CommandError
from raftstore.system.tasks import TaskSet
from raftstore.wireguard.dialer import EndpointDialer
from raftstore.wireguard.entry_guard import EntryGuard
from raftstore.wireguard.kernel.device import AT_ONCE, Peer, usable_endpoint
from raftstore.wireguard.modes.floating_path import FloatingPath

SETTLE_EVERY_S = 0.25  # between two batches of routes that move to the main table
SWITCH = "the switch to its warm clients"  # its name in the log


class _Warm(NamedTuple):
    peer: Peer  # with the endpoint for `remote`
    remote: str
    dialled: Address | None

    def at(self, remote: str) -> _Warm:
        if remote == self.remote:
            return self
        return _Warm(replace(self.peer, endpoint=usable_endpoint(remote)), remote, self.dialled)


class WarmClients:
    """The `WarmPath` of a WireGuard gateway. Call the methods from the event loop.

    `do` runs a function in the data path thread, after everything submitted earlier. `served` has the peers of each
    session that the gateway serves, by key.
    """

    def __init__(
        self,
        path: FloatingPath,
        do: Callable[..., asyncio.Future[Any]],
        loops: Loops,
        guard: EntryGuard,
        dialer: EndpointDialer,
        served: dict[str, dict[str, Peer]],
    ) -> None:
        self._path = path
        self._do = do
        self._loops = loops
        self._guard = guard
        self._dialer = dialer
        self._served = served
        self._clients: dict[str, _Warm] = {}  # by session
        self._session_ids: dict[str, str] = {}  # by key
        self._hosts = guard.surroundings.hosts  # that no warm client covers
        self._to_initiate: dict[str, Peer] = {}  # by session, from the switchover until the gate opens
        self._tasks = TaskSet()

    async def warm(self, clients: Mapping[str, WarmClient]) -> Collection[str]:
        """Configure the clients that can be served here. A takeover rejects the others again, and reports why."""
        read = await asyncio.gather(*(self._read(session_id, client) for session_id, client in clients.items()))
        taken = {}
        for session_id, warm in zip(clients, read, strict=True):
            if warm is not None and self._session_ids.setdefault(warm.peer.key, session_id) == session_id:
                taken[session_id] = self._clients[session_id] = warm
        restricted = {session_id: warm.peer for session_id, warm in taken.items() if warm.peer.allow}
        if others := [warm.peer for warm in taken.values() if not warm.peer.allow]:
            await self._do(self._path.warm_peers, others)
        if restricted:
            with contextlib.suppress(CommandError):  # The data path warns if it cannot load their access lists.
                await self._do(self._path.warm_peers, list(restricted.values()))
                return taken.keys()
        return taken.keys() - restricted.keys()

    async def _read(self, session_id: str, client: WarmClient) -> _Warm | None:
        if session_id in self._clients:
            return self._clients[session_id].at(client.remote)
        try:
            peer, dialled = self._path.entries.read(client.entry)
            await self._guard.check(peer)
        except CommandError:
            return None
        return _Warm(peer, "", dialled).at(client.remote)

    async def cool(self, session_ids: Collection[str]) -> None:
        """Remove their peers, proxy entries and routes."""
        keys = {s: self._clients[s].peer.key for s in session_ids if s in self._clients}
        await self._do(self._path.cool_peers, keys.values())
        for session_id, key in keys.items():
            del self._clients[session_id], self._session_ids[key]

    def damaged(self) -> Collection[str]:
        """Return the clients that have lost kernel state, and those that now cover a node or a router."""
        found = [self._session_ids[key] for key in self._path.damaged() if key in self._session_ids]
        surroundings = self._guard.surroundings
        if surroundings.hosts != self._hosts:
            self._hosts = surroundings.hosts
            found += (s for s, warm in self._clients.items() if surroundings.covers_a_host(warm.peer))
        return found

    def pass_probes_until(self, until_ns: int) -> None:
        """Move the deadline of the gate's passage."""
        passage = self._path.probe_peer.passage
        assert passage is not None
        passage.open_until(until_ns)

    def switch(self, staying: Mapping[str, str]) -> None:
        """Hand all warm clients to the gateway. The data path switches before it handles any later request."""
        self._to_initiate = {}
        for session_id, client in self._clients.items():
            peer, _, dialled = client.at(staying.get(session_id, client.remote))
            self._served.setdefault(session_id, {})[peer.key] = peer
            if session_id not in staying:
                continue
            if dialled is not None:
                peer = replace(peer, endpoint=self._dialer.add(peer.key, dialled, peer.endpoint))
            self._to_initiate[session_id] = peer
        self._clients, self._session_ids = {}, {}
        self._follow(self._do(self._path.switch, list(self._to_initiate.values())))

    def call(self) -> None:
        """Initiate handshakes with the clients that are still here, and then move their routes to the main table."""
        to_initiate, self._to_initiate = self._to_initiate, {}
        peers = [peer for session_id, peer in to_initiate.items() if peer.key in self._served.get(session_id, ())]
        if to_initiate:
            self._follow(self._do(self._path.initiate_warmed, peers))
            self._follow(self._settle(list(to_initiate.values())))

    async def _settle(self, peers: list[Peer]) -> None:
        while peers:
            await asyncio.sleep(SETTLE_EVERY_S)
            if await self._do(self._path.settle, peers[:AT_ONCE]):
                del peers[:AT_ONCE]

    def _follow(self, work: Awaitable[object]) -> None:
        """Run the work and log any error. The next comparison then repairs the routes and the handshakes."""
        self._tasks.start(self._loops.attempt(SWITCH, lambda: work))
