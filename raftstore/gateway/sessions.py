"""What both kinds of gateway do with single sessions: read, lock, resume, fetch and pass on."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from weakref import WeakValueDictionary

from raftstore.errors import Rejected, Unavailable
from raftstore.gateway.node_view import NodeView
from raftstore.gateway_names import NOWHERE
from raftstore.ops import BINDING_TEXT_CHARS_MAX, is_id
from raftstore.routing import Placement
from raftstore.store.node.attach import Attachment
from raftstore.store.node.node import Node
from raftstore.types import Binding, Session

REFUSED_BY = "refused-by"  # begins the binding of a client that could not be served by the gateways named after it

RESUME_PAUSES_S = (0.01, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64)  # Together they outlast an election.


async def take_up(node: Node, session: Session, binding: Binding | None) -> Session:
    """Resume a session that was moved here. If the node refuses for the moment, try again, because a client waits.

    A leader that is drained and then stopped causes an election just when its sessions arrive. A refused attempt has no
    effect, and each one names the same version. So the session is resumed only if nothing has happened to it since.
    If `attach` is under way for it here, that goes first, and this returns the session as `attach` has left it.
    """
    async with node._runtime.turns.take(session.session_id):
        now = await node.get(session.session_id, consistency="local")
        if now.epoch == session.epoch and now.state_version > session.state_version:
            return now
        return await _resume(node, session, binding)


async def _resume(node: Node, session: Session, binding: Binding | None) -> Session:
    resume = partial(node.resume, session.session_id, expected_version=session.state_version, binding=binding)
    for pause_s in RESUME_PAUSES_S:
        with contextlib.suppress(Unavailable):
            return await resume()
        await asyncio.sleep(pause_s)
    return await resume()


class Sessions:
    """The sessions of one gateway's node."""

    def __init__(self, node: Node, view: NodeView) -> None:
        self._node = node
        self._view = view
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @property
    def upkeep(self) -> Node:
        """The node for the gateway's own operations, which it takes even while it refuses callers as overloaded."""
        return self._node._for_upkeep()

    @property
    def renew_margin_ms(self) -> int:
        """How long before its end a gateway renews the session of a client that it serves."""
        return self._node.config.sessions.ttl_default_ms // 2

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

    async def fetch(self, session_id: str, binding: Binding) -> None:
        """Bring a session here as `Node.attach` does, even if it has only just come to its owner."""
        timeout_ms = self._node.config.timing.op_timeout_ms
        await Attachment(self.upkeep, session_id, binding, None, is_certain=True).run(timeout_ms)

    async def pass_on(self, session: Session) -> bool:
        """Move a session that cannot be served here to a gateway that has not tried it. Returns False if none is left.

        The binding names all that have tried, until the client is heard. So nobody gets it twice. This is an ordinary
        move. So the session is released here before anybody else can get it.
        """
        node = self.upkeep
        session_id = session.session_id
        binding = session.binding or NOWHERE
        first, *tried = binding.transport_id.split(" ")
        tried = sorted({*tried, node.node_id}) if first == REFUSED_BY else [node.node_id]
        left = {n: weight for n, weight in self._view.healthy_others().weights.items() if n not in tried}
        to = Placement(left).preferred_node(session_id)
        names = " ".join((REFUSED_BY, *tried))
        if to is None or len(names) > BINDING_TEXT_CHARS_MAX:
            return False
        binding = binding._replace(transport_id=names)
        marked = await node.reattach(session_id, expected_version=session.state_version, binding=binding)
        await node.migrate(session_id, expected_version=marked.state_version, to=to)
        return True

    async def forget_refusals(self, session: Session) -> None:
        """Let all gateways be asked again for a session of this node that has been passed on."""
        binding = session.binding or NOWHERE
        if binding.transport_id.startswith(REFUSED_BY):
            binding = binding._replace(transport_id=NOWHERE.transport_id)
            await self.upkeep.reattach(session.session_id, expected_version=session.state_version, binding=binding)
