"""Tracks which clients are in a `Gateway`'s data path, and makes the calls that add and remove them.

A client counts as installed from before `carry` starts until `release` has returned, which errs on the safe side. Both
calls hold the session's lock, and `carry` starts only while `owns()` is true. A warm standby's clients are added by
`adopt` instead, and `standby.py` explains why that is safe.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from raftstore.gateway.data_path import DataPath
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.modes.mode import Mode
from raftstore.gateway.sessions import GatewaySessions
from raftstore.node.gateway_api import Node
from raftstore.protocol.gateway_names import ASLEEP, DIALLED, NOWHERE
from raftstore.status import ClientStatus
from raftstore.system.clock import SystemClock
from raftstore.types import Binding, Session

CARRY_MAX_S = 30.0  # the timeout for setting up one client. After two failures, another gateway gets it.
# How long a gateway remembers the endpoint of a released client. If its session is recreated later than that, the
# client has to reconnect on its own.
LEFT_S = 600.0


class DialledEndpoint(str):
    """An address that `endpoints` reports because the gateway sends to it. The client has not replied from it."""

    __slots__ = ()


class FixedEndpoints(dict[str, str | None]):
    """An immutable result of `endpoints`. If the same object is returned again, the comparison is skipped."""

    __slots__ = ()


@dataclass(slots=True)
class InstalledClient:
    """A client that may be in the data path."""

    entry: bytes | None  # its table entry when it was installed, or None if it must be removed
    silent_ns: int = 0  # when its tunnel may have gone silent, before it arrived
    handshake_started_ns: int = 0  # when the unanswered handshake initiation was sent, or 0
    remote: str | None = None  # its latest source address
    epoch: int = 0  # the epoch under which this process installed it, or 0
    is_half_done: bool = False  # Its `carry` failed, so it must be removed before the next attempt.
    notes: ClientStatus = field(default_factory=ClientStatus)  # what `status()` reports for it

    def binding(self) -> Binding | None:
        """Return a binding with the client's endpoint, or None if it sends nothing here."""
        if self.remote is None:
            return None
        proto = DIALLED if isinstance(self.remote, DialledEndpoint) else NOWHERE.proto
        return NOWHERE._replace(proto=proto, remote=str(self.remote))

    def is_at(self, remote: str | None) -> bool:
        """Return whether this matches the known endpoint. The first reply from a dialed endpoint is a change."""
        is_alike = isinstance(remote, DialledEndpoint) == isinstance(self.remote, DialledEndpoint)
        return is_alike and remote == self.remote


class InstalledClients:
    """The clients in one data path. The mode's own sessions count as clients, but are handled by the mode."""

    def __init__(
        self, node: Node, data_path: DataPath, mode: Mode, sessions: GatewaySessions, lifecycle: Lifecycle
    ) -> None:
        self.data_path = data_path
        self._node = node
        self._sessions = sessions
        self._lifecycle = lifecycle
        self._mode = mode
        self._of_mode = frozenset(mode.own_entries)  # frozen, so that a mode cannot intercept a client's release
        self.clients: dict[str, InstalledClient] = {}  # the last result of `endpoints`, plus later changes
        self.revision = 0  # incremented when a client is added or its entry is invalidated
        self.changes = 0  # how many calls of `carry` and `release` have succeeded
        self.carrying = 0  # how many calls of `carry` are in progress
        self._was_polled = asyncio.Event()
        self._touched: set[str] = set()  # clients that were changed since the last poll began
        self._silent_ns: dict[str, int] = {}  # when clients of lost gateways went silent, until installed
        self._left_at: dict[str, Binding] = {}
        self._agreed: FixedEndpoints | None = None  # the last poll result, if `clients` matched it
        self._agreed_at: object = None  # used to detect whether `clients` has changed since

    @property
    def is_known(self) -> bool:
        """Whether this process has polled the data path, where a previous process may have left clients."""
        return self._was_polled.is_set()

    def is_heard(self, session_id: str) -> bool:
        """Return whether the client is installed, and has sent something here."""
        client = self.clients.get(session_id)
        return client is not None and client.remote is not None

    def left_at(self, session_id: str) -> Binding:
        """Return a released client's last endpoint. A recreated session tries it, but expects no reply."""
        return self._left_at.get(session_id, NOWHERE)

    def note_takeover(self, session: Session, silent_ns: int) -> None:
        """Record that a client is arriving from another gateway, and may have been silent since `silent_ns`."""
        client = self.clients.get(session.session_id)
        if client is not None and client.epoch == session.epoch:
            return  # It was fetched and installed before the node's notification.
        self._silent_ns[session.session_id] = silent_ns
        if client is not None:
            self._void(client)  # Other gateways have served it since, so it needs reinstalling and a new handshake.

    def _void(self, client: InstalledClient) -> None:
        client.entry = None
        self.revision += 1

    def _register(self, session_id: str, client: InstalledClient) -> None:
        self.clients[session_id] = client
        self.revision += 1

    async def install(self, session: Session, entry: bytes) -> None:
        """Add a client to the data path if the node still acts for it. On error, it is removed again."""
        session_id = session.session_id
        async with self._sessions.lock(session_id):
            if not self._node.owns(session_id, session.epoch) or self._lifecycle.is_stopping:
                return
            client = self._count_arrival(session, entry)
            try:
                async with asyncio.timeout(CARRY_MAX_S):
                    await self._carry(session, entry)
            except Exception:
                # It is still ours, so it does not block the deadline if it cannot be removed.
                client.is_half_done = True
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
        """Remove the client from the data path, if it is there."""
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
        """Poll the data path, and return the clients that have appeared, roamed or vanished.

        A client that is new to this process is assumed to match its entry in `entries`. Without an entry it must be
        removed.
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
        # The result says nothing about a client that was changed during the poll.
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
    """Start timing the client's handshake.

    A newly installed client gets a handshake initiation. Expect a reply, unless it is known to be idle.
    """
    binding = session.binding or NOWHERE
    if binding.remote != NOWHERE.remote and binding.transport_id == NOWHERE.transport_id:
        client.handshake_started_ns = SystemClock.now_ns()
