"""Which clients are in the data path of a `Gateway`, and the calls that put them in and take them out.

A client counts as installed from before `carry` begins until `release` has returned. So the count errs on the safe
side. Both calls hold the session's lock, and `carry` begins only while `owns()` is true. The clients of a
warm standby come without a call, by `adopt`. `standby.py` says why that is safe.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from raftstore.gateway.data_path import DataPath
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.modes.mode import Mode
from raftstore.gateway.sessions import GatewaySessions
from raftstore.gateway_names import ASLEEP, DIALLED, NOWHERE
from raftstore.status import ClientStatus
from raftstore.store.gateway_api import Node
from raftstore.system.clock import SystemClock
from raftstore.types import Binding, Session

CARRY_MAX_S = 30.0  # how long it may take to set up one client. After two such attempts another gateway gets it.
# For so long a gateway knows where a client was that it has released. If its session begins anew later, the client must
# reconnect by itself.
LEFT_S = 600.0


class DialledEndpoint(str):
    """An address that `endpoints` reports because the gateway sends to it. The client has not answered from there."""

    __slots__ = ()


class FixedEndpoints(dict[str, str | None]):
    """An answer of `endpoints` that nobody changes. If the same object comes again, no client has to be compared."""

    __slots__ = ()


@dataclass(slots=True)
class InstalledClient:
    """A client that may be in the data path."""

    entry: bytes | None  # what the shared table said when the client got there, or None if it must leave
    silent_ns: int = 0  # since when its tunnel may have been silent before it came
    handshake_started_ns: int = 0  # since when a handshake initiation has had no answer, or 0
    remote: str | None = None  # from where it has sent last
    epoch: int = 0  # under which this process has installed it, or 0
    is_half_done: bool = False  # Its `carry` has failed, so it must leave before the next attempt.
    notes: ClientStatus = field(default_factory=ClientStatus)  # what `status()` tells of it

    def binding(self) -> Binding | None:
        """Return the binding that says where the client is, or None if it sends nothing here."""
        if self.remote is None:
            return None
        proto = DIALLED if isinstance(self.remote, DialledEndpoint) else NOWHERE.proto
        return NOWHERE._replace(proto=proto, remote=str(self.remote))

    def is_at(self, remote: str | None) -> bool:
        """Return whether this is what is known of the client. The first answer from a dialled endpoint is news."""
        is_alike = isinstance(remote, DialledEndpoint) == isinstance(self.remote, DialledEndpoint)
        return is_alike and remote == self.remote


class InstalledClients:
    """The clients in one data path. The sessions that the mode has of its own count as clients, and go to the mode."""

    def __init__(
        self, node: Node, data_path: DataPath, mode: Mode, sessions: GatewaySessions, lifecycle: Lifecycle
    ) -> None:
        self.data_path = data_path
        self._node = node
        self._sessions = sessions
        self._lifecycle = lifecycle
        self._mode = mode
        self._of_mode = frozenset(mode.own_entries)  # fixed, so that no mode can take a release from the data path
        self.clients: dict[str, InstalledClient] = {}  # what `endpoints` has found, and all that has changed since
        self.revision = 0  # It grows whenever a client comes, or its entry stops counting.
        self.changes = 0  # how many calls of `carry` and `release` have succeeded
        self.carrying = 0  # how many calls of `carry` are under way
        self._was_polled = asyncio.Event()
        self._touched: set[str] = set()  # clients that were changed since the last poll began
        self._silent_ns: dict[str, int] = {}  # since when clients of lost gateways are silent that are not here yet
        self._left_at: dict[str, Binding] = {}
        self._agreed: FixedEndpoints | None = None  # the last answer of the data path, if `clients` agreed with it
        self._agreed_at: object = None  # what tells whether `clients` has changed since then

    @property
    def is_known(self) -> bool:
        """Whether this process has looked into the data path, in which an earlier one may have left clients."""
        return self._was_polled.is_set()

    def is_heard(self, session_id: str) -> bool:
        """Return whether the client is installed, and has sent something here."""
        client = self.clients.get(session_id)
        return client is not None and client.remote is not None

    def left_at(self, session_id: str) -> Binding:
        """Return where a client was when it left. If it begins anew, it is sought there, but need not answer."""
        return self._left_at.get(session_id, NOWHERE)

    def note_takeover(self, session: Session, silent_ns: int) -> None:
        """Take note that a client comes from another gateway, and may have been silent since that time."""
        client = self.clients.get(session.session_id)
        if client is not None and client.epoch == session.epoch:
            return  # It was fetched and installed before the node has told of it.
        self._silent_ns[session.session_id] = silent_ns
        if client is not None:
            self._void(client)  # Others have served it since it came, so it has to come anew and get a handshake.

    def _void(self, client: InstalledClient) -> None:
        client.entry = None
        self.revision += 1

    def _register(self, session_id: str, client: InstalledClient) -> None:
        self.clients[session_id] = client
        self.revision += 1

    async def install(self, session: Session, entry: bytes) -> None:
        """Put a client into the data path, if the node still acts for it. After an error it is taken out again."""
        session_id = session.session_id
        async with self._sessions.lock(session_id):
            if not self._node.owns(session_id, session.epoch) or self._lifecycle.is_stopping:
                return
            client = self._count_arrival(session, entry)
            try:
                async with asyncio.timeout(CARRY_MAX_S):
                    await self._carry(session, entry)
            except Exception:
                client.is_half_done = True  # It is still ours, so it does not hold the gate back if it has to stay.
                await self._take_out(session_id)
                raise
            finally:
                self._touched.add(session_id)
            _await_answer(client, session)

    def _count_arrival(self, session: Session, entry: bytes) -> InstalledClient:
        silent_ns = self._silent_ns.pop(session.session_id, SystemClock.now_ns())
        client = InstalledClient(entry, silent_ns, epoch=session.epoch, notes={"arrived_at": int(time.time())})
        self._register(session.session_id, client)
        return client

    def adopt(self, session: Session, entry: bytes) -> bool:
        """Count a warm client as installed if the node acts for it, and return whether it does."""
        session_id = session.session_id
        if session_id in self.clients or not self._node.owns(session_id, session.epoch):
            return False
        _await_answer(self._count_arrival(session, entry), session)
        self._touched.add(session_id)
        return True

    def adopt_leaving(self, session_ids: Iterable[str]) -> None:
        """Count these warm clients as installed ones that must leave."""
        for session_id in session_ids:
            self._register(session_id, InstalledClient(None))
            self._touched.add(session_id)

    async def _carry(self, session: Session, entry: bytes) -> None:
        if session.session_id in self._of_mode:
            self._mode.carry_own(session.session_id)
            return
        binding = self._mode.install_with(session.session_id)
        self.carrying += 1
        try:
            await self.data_path.carry(session if binding is None else session._replace(binding=binding), entry)
        finally:
            self.carrying -= 1
        self.changes += 1

    async def release(self, session_id: str) -> None:
        """Return when the client is not in the data path."""
        await self._was_polled.wait()
        async with self._sessions.lock(session_id):
            if session_id in self.clients:
                await self._take_out(session_id)

    async def _take_out(self, session_id: str) -> None:
        try:
            if session_id in self._of_mode:
                self._mode.release_own(session_id)
            else:
                await self.data_path.release(session_id)
                self.changes += 1
        finally:
            self._touched.add(session_id)
        client = self.clients.pop(session_id)
        if (binding := client.binding()) is not None:
            self._left_at[session_id] = binding._replace(transport_id=ASLEEP)
            asyncio.get_running_loop().call_later(LEFT_S, self._left_at.pop, session_id, None)

    async def poll(self, entries: Mapping[str, bytes]) -> list[str]:
        """Ask the data path whom it carries, and return the clients that have appeared, roamed or vanished.

        A client that is new to this process has come by its entry in `entries`. Without such an entry it must leave.
        """
        self._touched.clear()
        found = await self.data_path.endpoints()
        own = list(self._mode.carried_own())
        if found is self._agreed and self._agreed_at == (self.revision, self.changes, own):
            return []
        self._agreed = found if isinstance(found, FixedEndpoints) else None
        self._agreed_at = (self.revision, self.changes, own)
        if own:
            found = {**found, **dict.fromkeys(own)}
        different = [s for s, client in self.clients.items() if s not in found or not client.is_at(found[s])]
        different += [session_id for session_id in found if session_id not in self.clients]
        if different:
            self._agreed = None
        # The answer says nothing about a client that was changed during the poll.
        different = [s for s in different if s not in self._touched and not self._sessions.is_locked(s)]
        for session_id in different:
            if session_id in found:
                if session_id not in self.clients:
                    self._register(session_id, InstalledClient(entries.get(session_id)))
                self.clients[session_id].remote = found[session_id]
            else:
                del self.clients[session_id]
        self._was_polled.set()
        return different


def _await_answer(client: InstalledClient, session: Session) -> None:
    """A client that has just come gets a handshake initiation. It owes an answer, unless it is known to sleep."""
    binding = session.binding or NOWHERE
    if binding.remote != NOWHERE.remote and binding.transport_id == NOWHERE.transport_id:
        client.handshake_started_ns = SystemClock.now_ns()
