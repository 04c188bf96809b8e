"""Detaches the sessions whose clients a hook does not list, without calling `release`, which could abort a login.

**Why a login's `attach` may run at any moment.** Both take the session's turn. If the `attach` is first, the detach is
skipped, or expects an old version and is rejected. If it is second, it waits until the detach is decided, and binds the
session again. No program runs for the detach, so nothing reaches the VPN.

**Why no other gateway serves a client that only looks absent.** The detach never counts as a release. The session stays
with this node, and is remembered here until a `release` has succeeded, or the node acts for it again. A move or an end
at this node calls `release` in any case. Otherwise the node reports no loss, because it is not acting for the session.
So `find_lost` looks at each of them after every new lease, before the gate follows that lease.

A session that expires unreleased closes the gate for all clients, unless it is released within the lease. So that
release is made ahead, once half of the reattach window has passed, and only as many sessions are detached as can be
released in the other half. If the release fails, the session is attached again, and so does not expire.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftstore.gateway.sessions import GatewaySessions
from raftstore.store.node.gateway_api import GatewayApi, LoggedLease
from raftstore.types import Session, SessionState

NO_CLIENT = "NO_CLIENT"  # the detach reason for a session whose client is not in the VPN
ABSENT_MAX = 128  # How many sessions of a hook may be detached but not released. Further ones stay attached meanwhile.


@dataclass(slots=True)
class _Absence:
    epoch: int
    version: int  # the last one that was looked at
    release_at_ns: int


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

    async def detach(self, session: Session) -> bool:
        """Detach a session at this version, unless it is in use or too many are absent. Returns whether it did."""
        if len(self._absences) >= ABSENT_MAX and session.session_id not in self._absences:
            return False
        release_at_ns = self._store.now_ns() + self._store.reattach_window_ms() * 1_000_000 // 2
        self._absences[session.session_id] = _Absence(session.epoch, session.state_version, release_at_ns)
        try:
            return await self._store.detach_unreleased(session, NO_CLIENT)
        finally:
            if self._node.owns(session.session_id, session.epoch):  # It has stayed, so the node reports its loss.
                self._absences.pop(session.session_id, None)

    async def attach_again(self, session: Session | None) -> None:
        """Keep a session from expiring, because its release has failed. The next lists may detach it again."""
        if session is not None and session.state is SessionState.RECOVERING and session.last_binding is not None:
            version, binding = session.state_version, session.last_binding
            await self._store.upkeep.reattach(session.session_id, expected_version=version, binding=binding)

    def note_released(self, session_id: str) -> None:
        """Forget a session whose client is certainly gone."""
        self._absences.pop(session_id, None)

    def expiring(self) -> list[str]:
        """Return the sessions that should be released now, because they will soon end."""
        now_ns = self._store.now_ns()
        return [session_id for session_id, absence in self._absences.items() if absence.release_at_ns <= now_ns]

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
