"""Adds, moves and removes clients. Each method makes one attempt, and raises RaftstoreError if that fails.

Every request names the version it is based on, so one that was queued at a paused node cannot undo a later one.
"""

from __future__ import annotations

from jepsen_like.check.gateways import Gateways
from raftstore import Binding, RaftstoreError, Reason, Rejected, Session, SessionState
from raftstore.client import Client

ARRIVED = Binding("check", "udp", "127.0.0.1:9")  # the apparent address of a hook's clients


class BaseClients:
    """What the clients of both kinds of gateway have in common."""

    def __init__(self, gateways: Gateways) -> None:
        self._gateways = gateways

    def _api(self, node: str | None = None) -> Client:
        """Return a client of this node, or of any that has a majority."""
        found = [one for one in self._gateways.reachable() if node in (None, one)]
        if not found:
            raise RaftstoreError(f"{node or 'every node'} is down, paused or cut off")
        return self._gateways.client(found[0])

    async def session(self, client: str) -> Session | None:
        """Return the client's session, or None if it has none."""
        async with self._api() as api:
            try:
                return await api.get(client)
            except Rejected as refusal:
                if refusal.reason is not Reason.SESSION_NOT_FOUND:
                    raise
        return None

    async def move(self, client: str, to: str) -> None:
        """Ask the client's gateway to hand it over, unless it is already there."""
        session = await self.session(client)
        if session is None or session.state is not SessionState.ATTACHED:
            raise RaftstoreError(f"{client} is not attached to any node")
        if session.owner != to:
            async with self._api(session.owner) as api:
                await api.migrate(client, expected_version=session.state_version, to=to)


class TableClients(BaseClients):
    """The clients of a `Gateway`, which are entries of the shared table."""

    async def change(self, name: str, entry: bytes | None) -> None:
        """Write an entry, or remove it."""
        async with self._api() as api:
            table = await api.read_table()
            await api.change_table(table.version, {name: entry})


class HookClients(BaseClients):
    """The clients of a hook. No VPN admits them, so each one arrives at one gateway and is moved to another.

    The second gateway calls `acquire` under the same locks as in production.
    """

    async def arrive(self, client: str, turn: int) -> None:
        """Connect a client that no gateway serves. `turn` chooses among the gateways."""
        session = await self.session(client)
        is_new = session is None or session.state is SessionState.TERMINATED
        version = None if session is None else session.state_version
        async with self._api(None if session is None or is_new else session.owner) as api:
            if version is None or is_new:
                session = await api.create(client, binding=ARRIVED, expected_version=version)
            else:
                session = await api.reattach(client, expected_version=version, binding=ARRIVED)
        others = [node for node in self._gateways.reachable() if node != session.owner]
        if others:
            await self.move(client, others[turn % len(others)])

    async def end(self, client: str) -> None:
        """Terminate the client's session as an operator would, through any node."""
        session = await self.session(client)
        async with self._api() as api:
            if session is None:  # A terminated session makes the cluster reject a `create` that is still in flight.
                session = await api.create(client, binding=ARRIVED)
            if session.state is not SessionState.TERMINATED:
                await api.terminate(client, expected_version=session.state_version, operator=True)
