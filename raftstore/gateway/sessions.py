"""Operations on individual sessions that both kinds of gateway share: reading, locking and passing on."""

import asyncio
from weakref import WeakValueDictionary

from raftstore.errors import Rejected
from raftstore.node.gateway_api import GatewayApi
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE
from raftstore.protocol.ops import BINDING_TEXT_CHARS_MAX, is_id
from raftstore.types import Session

REFUSED_BY = "refused-by"  # prefixes a binding that lists the gateways that could not serve the client
# The time to live that a gateway gives its sessions, within `sessions.ttl_max_ms`. Each renewal is an audit event, so
# with a short TTL, idle clients would crowd all other events out of the trail.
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
        """How long before expiry a gateway renews the session of a client that it serves.

        It does not grow with `ttl_ms`, or a session with the default time to live would be due as soon as it arrives.
        """
        return min(self._node.config.sessions.ttl_default_ms, self._store.ttl_max_ms()) // 2

    async def get(self, session_id: str) -> Session | None:
        """Return the session as this node knows it. This never yields."""
        if not is_id(session_id):
            return None  # It is not a client, or the table contains an invalid name.
        try:
            return await self._node.get(session_id, consistency="local")
        except Rejected:
            return None

    def lock(self, session_id: str) -> asyncio.Lock:
        """Return the lock for this client's data path changes, so that an installation never overlaps a release."""
        return self._locks.setdefault(session_id, asyncio.Lock())

    def is_locked(self, session_id: str) -> bool:
        """Return whether the session's lock is held."""
        lock = self._locks.get(session_id)
        return lock is not None and lock.locked()

    def is_lock_in_use(self, session_id: str) -> bool:
        """Return whether the session's lock is held or awaited."""
        return session_id in self._locks

    async def move(self, session: Session, to: str) -> None:
        """Hand a session to another gateway, on this gateway's own initiative."""
        self._moving.add(session.session_id)
        try:
            await self._store.priority_node.migrate(session.session_id, expected_version=session.state_version, to=to)
        finally:
            self._moving.discard(session.session_id)

    def is_moving(self, session_id: str) -> bool:
        """Return whether a `move` is in progress for this session."""
        return session_id in self._moving

    async def set_value(self, session: Session, value: bytes) -> Session:
        """Replace the value of a session of this node."""
        node = self._store.priority_node
        return await node.set_value(session.session_id, expected_version=session.state_version, value=value)

    async def pass_on(self, session: Session) -> bool:
        """Move a session that cannot be served here to a gateway that has not tried it. Returns False if none is left.

        Until the client is heard, the binding lists every gateway that has tried, so none gets it twice. This is an
        ordinary move, so the session is released here before another node can get it. The virtual IP may even go to a
        less healthy gateway, because no client is served without it.
        """
        node = self._store.priority_node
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
        """Clear the list of gateways that have passed on this session, so that they can be tried again."""
        binding = session.binding or NOWHERE
        if binding.transport_id.startswith(REFUSED_BY):
            binding = binding._replace(transport_id=NOWHERE.transport_id)
            await self._store.priority_node.reattach(
                session.session_id, expected_version=session.state_version, binding=binding
            )
