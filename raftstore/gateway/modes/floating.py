"""The mode `floating`: one gateway holds the virtual IP, and serves all clients.

1. **The address is one more client.** It has the session `ADDRESS`, and to carry it means to announce it. So it moves
   like any client: at a takeover, at a drain, away from an unhealthy gateway, and when an operator says so.
2. **Its holder fetches all clients,** once the announcement has succeeded. Nobody else begins to serve one, because the
   answers to its handshake initiations would not reach it. A former holder serves its clients until they are fetched.
3. **A takeover gives the clients straight to the new holder** (`Steering.anchor`).
4. **The holder says it again** (`announcement.py`).
5. **A holder that cannot announce the address passes it on,** to each healthy gateway once. If none is left, it goes on
   trying, and begins a new round after a while. A repetition that fails moves nothing, because packets still arrive.

**Why no two gateways announce the address.** It is announced only while `owns(ADDRESS)` is true, and the node stops
that before another one can get the session. What was sent before may arrive late, as may the request of a program whose
node hangs. Then packets go to a gateway that serves nobody, until rule 4 brings them back.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING

from raftstore.config.tables import FLOATING
from raftstore.gateway.announcement import Announce, Announcement
from raftstore.gateway.fetching import NETWORK_LEAVES_S, FetchingMode
from raftstore.gateway.loops import GUARD_S
from raftstore.gateway_names import ADDRESS, NOWHERE
from raftstore.routing import Placement
from raftstore.status import GatewayStatus
from raftstore.store.node.attached_gateway import Steering
from raftstore.system.clock import SystemClock
from raftstore.types import Binding, Session

if TYPE_CHECKING:
    from raftstore.gateway.engine import GatewayParts

ANNOUNCE_TRIES = 2  # After so many failures the address goes to another gateway.
NEW_ROUND_NS = 60 * 10**9  # for how long the last gateway tries, before the others are asked again


class Floating(FetchingMode):
    """The rules of the mode. `announce` is all that they need of the network."""

    name = FLOATING
    own_entries = MappingProxyType({ADDRESS: b"the virtual IP"})

    def __init__(self, parts: GatewayParts, announce: Announce) -> None:
        super().__init__(parts)
        self._announce = announce
        self._is_carried = False  # from `carry` until `release` of the address
        self._announcement: Announcement | None = None

    def steering(self) -> Steering:
        """Let all sessions follow the address."""
        return Steering(anchor=ADDRESS, is_fetched=lambda session: True, patience_s=NETWORK_LEAVES_S)

    def start(self) -> None:
        """Begin to look after the address."""
        super().start()
        self._parts.common.loops.repeat("the virtual IP", self._look_after_address, GUARD_S)

    def close(self) -> None:
        """Announce the address no more."""
        self._is_carried = False
        self._follow_ownership()

    # --- the address --------------------------------------------------------------------------------------------------
    def held_epoch(self) -> int | None:
        """Return the epoch under which this gateway holds the address at this very moment, or None."""
        return self._parts.common.node.owned_epoch(ADDRESS) if self._is_carried else None

    def _present_announcement(self) -> Announcement | None:
        announcement = self._announcement
        return announcement if announcement is not None and announcement.epoch == self.held_epoch() else None

    def _is_announced(self) -> bool:
        announcement = self._present_announcement()
        return announcement is not None and announcement.has_succeeded

    async def carry(self, session: Session, entry: bytes) -> None:
        """Begin to announce the address. This does not wait, or a slow cloud would hold up its release and the gate."""
        if session.session_id == ADDRESS:
            self._is_carried = True
            self._follow_ownership()
        else:
            await super().carry(session, entry)

    async def release(self, session_id: str) -> None:
        """Announce the address no more."""
        if session_id == ADDRESS:
            self.close()
        else:
            await super().release(session_id)

    async def endpoints(self) -> Mapping[str, str | None]:
        """Count the address among the carried clients."""
        found = await super().endpoints()
        return {**found, ADDRESS: None} if self._is_carried else found

    def _follow_ownership(self) -> None:
        """Announce the address while this gateway holds it. After an outage that begins anew."""
        epoch = self.held_epoch()
        if self._announcement is not None and self._announcement.epoch != epoch:
            self._announcement.cancel()
            self._announcement = None
        if self._announcement is None and epoch is not None:
            self._announcement = Announcement(
                self._parts.common.node.node_id,
                epoch,
                self._announce,
                is_held=lambda: self.held_epoch() == epoch,
                on_success=self._parts.reconciler.enqueue_all,
            )

    async def _look_after_address(self) -> None:
        """Pass the address on if it cannot be announced here, and forget who has refused it when that is over."""
        self._follow_ownership()
        sessions = self._parts.common.sessions
        announcement = self._present_announcement()
        if announcement is None or (session := await sessions.get(ADDRESS)) is None:
            return
        if announcement.has_succeeded:
            await sessions.forget_refusals(session)
        elif announcement.failures >= ANNOUNCE_TRIES:
            is_passed_on = await sessions.pass_on(session)
            if not is_passed_on and SystemClock.now_ns() > announcement.begun_ns + NEW_ROUND_NS:
                await sessions.forget_refusals(session)

    # --- the clients --------------------------------------------------------------------------------------------------
    def may_install(self, session_id: str) -> bool:
        """Let only the holder begin to serve clients."""
        return self.problem() is None if session_id == ADDRESS else self._is_announced()

    def creator(self, able: Placement, session_id: str) -> str | None:
        """Let new clients begin where the address is, or will be."""
        holder = self._parts.common.view.owner_of(ADDRESS)
        return holder if holder in able.weights else able.preferred_node(ADDRESS)

    def refuge(self, healthy: Placement, session_id: str) -> str | None:
        """Give only the address away. Its next holder fetches the clients."""
        return healthy.preferred_node(ADDRESS) if session_id == ADDRESS else None

    def fetch_with(self, session: Session) -> Binding | None:
        """Fetch every client while the address is here, even if this gateway is unhealthy. No other one hears it."""
        if session.session_id == ADDRESS or not self._is_announced() or self._is_leaving():
            return None
        return session.last_binding or NOWHERE

    # --- what operators are told --------------------------------------------------------------------------------------
    def why_not_serving(self) -> str | None:
        """Tell of an address that is this gateway's, and does not lead here."""
        announcement = self._present_announcement()
        if announcement is None or announcement.has_succeeded or announcement.problem is None:
            return None
        return f"it holds the virtual IP, and cannot announce it: {announcement.problem}"

    def warnings(self) -> Sequence[str]:
        """Tell of a repetition that has failed."""
        announcement = self._present_announcement()
        if announcement is None or not announcement.has_succeeded or announcement.problem is None:
            return ()
        return [f"the virtual IP cannot be announced again, so the next move may fail too: {announcement.problem}"]

    def status(self) -> GatewayStatus:
        """Add the state of the address, if this gateway holds it."""
        announcement = self._present_announcement()
        return super().status() if announcement is None else {**super().status(), "address": announcement.status()}
