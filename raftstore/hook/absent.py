"""Detaches the sessions whose clients a hook does not list, without calling `release`, which could abort a login.

**Why a login's `attach` may run at any moment.** Both take the session's lock. If the `attach` is first, the detach is
skipped, or expects an old version and is rejected. If it is second, it waits until the detach is decided, and binds the
session again. No program runs for the detach, so nothing reaches the VPN.

**Why no other gateway serves a client that only looks absent.** The detach never counts as a release. The session stays
with this node, and is remembered here until a `release` has succeeded, or the node acts for it again. A move or an end
at this node calls `release` in any case. Otherwise the node reports no loss, because it is not acting for the session.
So `find_lost` looks at each of them after every new lease, before the gate follows that lease.

**Why the release spares a login that has begun since the last list.** No list is recent enough, because a login can
begin at any moment. So the release for any detach says `spare_logins`: the hook need only stop the connections that are
up, and the binding's own. Any other login gets in only after an `attach` of its own, which makes this node act for the
session again. One that commits before the detach makes that fail. The node omits the key while the login of a binding
that was replaced may still be pending, because that one has had its `attach`.

A session that expires unreleased closes the gate for all clients, unless it is released within the lease. So only a few
are detached at a time, and their releases follow as soon as another list has shown no login (`watch.py`). A
session that is not released then is attached again, and so does not expire.
"""

from dataclasses import dataclass

from raftstore.gateway.sessions import GatewaySessions
from raftstore.node.gateway_api import GatewayApi, LoggedLease
from raftstore.types import Session, SessionState

NO_CLIENT = "NO_CLIENT"  # the detach reason for a session whose client is not in the VPN
ABSENT_MAX = 4  # How many sessions of a hook may be detached but not released. Further ones wait for their turn.


@dataclass(slots=True)
class _Absence:
    epoch: int
    version: int  # the last one that was looked at


class AbsentClients:
    """The sessions that were detached, but not released. Only the hook's event loop uses it."""

    def __init__(self, store: GatewayApi, sessions: GatewaySessions) -> None:
        self._store = store
        self._node = store.node
        self._sessions = sessions
        self._absences: dict[str, _Absence] = {}
        self._checked_lease: LoggedLease | None = None

    def __contains__(self, session_id: str) -> bool:
        return session_id in self._absences

    def room(self) -> int:
        """Return how many more sessions may be detached now."""
        return max(0, ABSENT_MAX - len(self.unreleased()))

    async def detach(self, session: Session) -> bool:
        """Detach a session at this version, unless it is in use. Returns whether it did."""
        self._absences[session.session_id] = _Absence(session.epoch, session.state_version)
        try:
            return await self._store.detach_unreleased(session, NO_CLIENT)
        finally:
            if self._node.owns(session.session_id, session.epoch):  # It has stayed, so the node reports its loss.
                self._absences.pop(session.session_id, None)

    async def attach_again(self, session: Session | None) -> None:
        """Keep a session from expiring, because it could not be released. The next lists may detach it again."""
        if session is not None and session.state is SessionState.RECOVERING and session.last_binding is not None:
            version, binding = session.state_version, session.last_binding
            await self._store.priority_node.reattach(session.session_id, expected_version=version, binding=binding)

    def note_released(self, session_id: str) -> None:
        """Forget a session whose client is certainly gone."""
        self._absences.pop(session_id, None)

    def unreleased(self) -> list[str]:
        """Return the sessions that wait for their release."""
        return [session_id for session_id in self._absences if not self._node.owns(session_id)]

    def give_up_all(self) -> list[str]:
        """Forget all sessions, and return them. The caller must release them."""
        absences, self._absences = self._absences, {}
        return list(absences)

    async def find_lost(self) -> list[str]:
        """Forget the sessions that have left or ended, and return them. The caller must release them. Never yields."""
        lease = self._store.logged_lease()
        if lease == self._checked_lease:
            return []
        lost = [session_id for session_id in list(self._absences) if await self._is_lost(session_id)]
        self._checked_lease = lease
        for session_id in lost:
            del self._absences[session_id]
        return lost

    async def _is_lost(self, session_id: str) -> bool:
        absence = self._absences[session_id]
        if self._store.version_of(session_id) == absence.version:
            return False
        session = await self._sessions.get(session_id)
        if session is None or session.state is SessionState.TERMINATED or session.epoch != absence.epoch:
            return True
        absence.version = session.state_version
        if self._node.owns(session_id, session.epoch):  # The node reports its loss again.
            del self._absences[session_id]
        return False
