"""What both kinds of gateway do with single sessions: read, lock and pass on."""

from __future__ import annotations

import asyncio
from weakref import WeakValueDictionary

from raftstore.errors import Rejected
from raftstore.gateway_names import ADDRESS, NOWHERE
from raftstore.ops import BINDING_TEXT_CHARS_MAX, is_id
from raftstore.store.gateway_api import GatewayApi
from raftstore.types import Session

REFUSED_BY = "refused-by"  # begins the binding of a client that could not be served by the gateways named after it
# The time to live that a gateway gives its sessions, within `sessions.ttl_max_ms`. Each renewal is an audit event, so
# with a short one idle clients would push all other events out of the trail.
GATEWAY_TTL_MS = 7 * 86_400_000


def refusers_of(session: Session) -> list[str]:
    """Return the gateways that have passed this session on."""
    first, *names = (session.binding or NOWHERE).transport_id.split(" ")
    return names if first == REFUSED_BY else []


class GatewaySessions:
    """The sessions of one gateway's node."""

    def __init__(self, store: GatewayApi) -> None:
        self._store = store
        self._node = store.node
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._moving: set[str] = set()

    @property
    def ttl_ms(self) -> int:
        """The time to live with which a gateway creates and renews sessions."""
        return min(max(GATEWAY_TTL_MS, self._node.config.sessions.ttl_default_ms), self._store.ttl_max_ms())

    @property
    def renew_margin_ms(self) -> int:
        """How long before its end a gateway renews the session of a client that it serves.

        It does not grow with `ttl_ms`, or a session with the default time to live would be due as soon as it arrives.
        """
        return min(self._node.config.sessions.ttl_default_ms, self._store.ttl_max_ms()) // 2

    async def get(self, session_id: str) -> Session | None:
        """Return the session as this node knows it. This never waits."""
        if not is_id(session_id):
            return None  # It is no client, or somebody has written a wrong name into the table.
        try:
            return await self._node.get(session_id, consistency="local")
        except Rejected:
            return None

    def lock(self, session_id: str) -> asyncio.Lock:
        """Return the lock for changes of this client in the data path, so that no start overlaps with a release."""
        return self._locks.setdefault(session_id, asyncio.Lock())

    def is_locked(self, session_id: str) -> bool:
        """Return whether somebody holds the session's lock."""
        lock = self._locks.get(session_id)
        return lock is not None and lock.locked()

    def is_lock_in_use(self, session_id: str) -> bool:
        """Return whether somebody holds the session's lock, or waits for it."""
        return session_id in self._locks

    async def move(self, session: Session, to: str) -> None:
        """Hand a session to another gateway, because this one has decided so."""
        self._moving.add(session.session_id)
        try:
            await self._store.upkeep.migrate(session.session_id, expected_version=session.state_version, to=to)
        finally:
            self._moving.discard(session.session_id)

    def is_moving(self, session_id: str) -> bool:
        """Return whether a call of `move` is under way for this session."""
        return session_id in self._moving

    async def set_value(self, session: Session, value: bytes) -> Session:
        """Replace the value of a session of this node."""
        node = self._store.upkeep
        return await node.set_value(session.session_id, expected_version=session.state_version, value=value)

    async def pass_on(self, session: Session) -> bool:
        """Move a session that cannot be served here to a gateway that has not tried it. Returns False if none is left.

        The binding names all that have tried, until the client is heard. So nobody gets it twice. This is an ordinary
        move. So the session is released here before anybody else can get it. The virtual IP also goes to a less fit
        gateway, because nobody is served without it.
        """
        node = self._store.upkeep
        session_id = session.session_id
        binding = session.binding or NOWHERE
        tried = sorted({*refusers_of(session), node.node_id})
        others = self._store.able_others if session_id == ADDRESS else self._store.equal_others
        to = others(without=tried).preferred_node(session_id)
        names = " ".join((REFUSED_BY, *tried))
        if to is None or len(names) > BINDING_TEXT_CHARS_MAX:
            return False
        binding = binding._replace(transport_id=names)
        marked = await node.reattach(session_id, expected_version=session.state_version, binding=binding)
        await self.move(marked, to)
        return True

    async def forget_refusals(self, session: Session) -> None:
        """Let all gateways be asked again for a session of this node that has been passed on."""
        binding = session.binding or NOWHERE
        if binding.transport_id.startswith(REFUSED_BY):
            binding = binding._replace(transport_id=NOWHERE.transport_id)
            await self._store.upkeep.reattach(
                session.session_id, expected_version=session.state_version, binding=binding
            )
