"""Adds, moves and removes clients. Each method makes one attempt, and raises RaftstoreError if that fails.

Every request names its version or epoch, so one that was queued at a paused node cannot undo a later one.
"""

import itertools

from jepsen_like.check.gateways import Gateways
from raftstore import Binding, RaftstoreError, Reason, Rejected, Session, SessionState
from raftstore.client import Client

REMOTE = "127.0.0.1:9"  # the apparent address of a hook's clients
LOGIN_TIMEOUT_MS = 2_000


def is_connection_at(node: str, binding: Binding) -> bool:
    """Return whether a client has logged in at this gateway with this binding."""
    return binding.transport_id.startswith(f"{node}-")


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
    """The clients of a hook. They log in by `attach`, and `hook_process.py` then connects them."""

    def __init__(self, gateways: Gateways) -> None:
        super().__init__(gateways)
        self._numbers = itertools.count(1)

    async def arrive(self, client: str, turn: int) -> None:
        """Connect a client at the owner of its session. If that is out of reach, `turn` chooses among the gateways."""
        session = await self.session(client)
        reachable = self._gateways.reachable()
        if not reachable:
            raise RaftstoreError("every node is down, paused or cut off")
        node = reachable[turn % len(reachable)]
        if session is None or session.state is SessionState.TERMINATED:
            async with self._api(node) as api:  # An `attach` that was queued could revive a removed client.
                session = await api.create(client, expected_version=None if session is None else session.state_version)
        await self._attach(session, session.owner if session.owner in reachable else node)

    async def log_in(self, client: str, node: str | None = None) -> None:
        """Let a client that has a session log in again, by default at its owner."""
        if session := await self.session(client):
            await self._attach(session, node or session.owner)

    async def _attach(self, session: Session, node: str) -> None:
        binding = Binding(f"{node}-{next(self._numbers)}", "udp", REMOTE)
        async with self._api(node) as api:
            await api.attach(
                session.session_id, binding=binding, expected_epoch=session.epoch, timeout_ms=LOGIN_TIMEOUT_MS
            )

    async def end(self, client: str) -> None:
        """Terminate the client's session as an operator would, through any node."""
        session = await self.session(client)
        async with self._api() as api:
            if session is None:  # A terminated session makes the cluster reject a `create` that is still in flight.
                session = await api.create(client, binding=Binding("check", "udp", REMOTE))
            if session.state is not SessionState.TERMINATED:
                await api.terminate(client, expected_version=session.state_version, operator=True)
