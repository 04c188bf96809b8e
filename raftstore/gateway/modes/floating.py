"""`floating` mode: one gateway holds the virtual IP, and serves all clients.

1. **The address is just another client.** It has the session `ADDRESS`, and carrying it means announcing it. So it
   moves like any client: on a takeover, on a drain, away from an unhealthy gateway, and on an operator's request.
2. **Its holder fetches all clients** once the announcement has succeeded. No other gateway starts serving one, because
   the responses to its handshake initiations would not reach it. The previous holder serves its clients until they are
   fetched.
3. **A takeover gives the clients straight to the new holder** (`Steering.anchor`).
4. **The holder repeats the announcement.** The gate blocks packets, but cannot stop a request that is already on its
   way to a cloud API. So a previous holder's request may take effect after the current holder's, and only announcing
   again can fix that. The first repeats come quickly, because that is when it is most likely.
5. **A holder that cannot announce the address passes it on,** once to each capable gateway, healthiest first. If none
   is left, it keeps retrying, and starts a new round after a while. A less healthy gateway that succeeds keeps the
   address for the same period. A failed repeat does not move the address, because packets still arrive. After an outage
   during which the address kept its epoch, the next announcement counts as a repeat.
6. **A holder serves the packets that reach it, even without an announcement.** If its own was the last to succeed, the
   network still delivers to it, so it need not wait. If it cannot announce the address and no other gateway is left to
   try, it serves all clients except those of that last gateway, in case a failed request has taken effect.
7. **Client traffic has the final say** on which gateway holds the address (`choice.py`). A cloud may confirm a move
   before it takes effect, so silence counts only once a client has been heard, or the schedule's lag has passed.

**Why two gateways never announce the address.** It is announced only while `owns(ADDRESS)` is true, which ends before
another node can get the session. Anything sent earlier may arrive late, as may a request from the program of a hung
node. Packets then go to a gateway that serves no clients, until rule 4 brings them back.
"""

from collections.abc import Collection, Sequence
from enum import Enum, auto
from types import MappingProxyType

from raftstore.config.tables import FLOATING
from raftstore.gateway.loops import GUARD_S
from raftstore.gateway.modes.announcement import USUAL_SCHEDULE, Announce, Announcement, AnnounceSchedule
from raftstore.gateway.modes.chooser import Chooser
from raftstore.gateway.modes.mode import NETWORK_LEAVES_S, FetchingMode, ModeContext
from raftstore.gateway.sessions import refusers_of
from raftstore.node.gateway_api import Steering
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE
from raftstore.routing import Placement
from raftstore.status import AddressStatus, GatewayStatus
from raftstore.system.clock import SystemClock
from raftstore.types import Binding, Session

ANNOUNCE_TRIES = 2  # After this many failures, or one timeout, the address goes to another gateway.
HEARING_NS = 10 * 10**9  # The last announcer passes the address on only if it hears no client within this time.
CHOOSE_EVERY_NS = 500 * 10**6


class Unannounced(Enum):
    """What a holder does for clients while its announcement has not succeeded."""

    WAITS = auto()
    IS_REACHED = auto()  # It was the last to announce the address, and serves as if it had succeeded again.
    IS_STRANDED = auto()  # It keeps failing, and no other gateway is left to try.


class Floating(FetchingMode):
    """The rules of the mode. `announce` is their only access to the network."""

    name = FLOATING
    own_entries = MappingProxyType({ADDRESS: b"the virtual IP"})

    def __init__(
        self,
        context: ModeContext,
        announce: Announce,
        schedule: AnnounceSchedule = USUAL_SCHEDULE,
        *,
        moves_break_connections: bool = False,
    ) -> None:
        super().__init__(context)
        self._announce = announce
        self._schedule = schedule
        self._is_carried = False  # from `carry_own` until `release_own`
        self._announcement: Announcement | None = None
        self._last_announcement: Announcement | None = None  # also after it was cancelled
        self._chooser = Chooser(context, moves_break_connections=moves_break_connections)
        self._choose_at_ns = 0
        self._reached_ns: int | None = None  # since when packets are taken to arrive here, under the current epoch
        self._unannounced = Unannounced.WAITS  # what this gateway does until its current announcement succeeds

    def steering(self) -> Steering:
        """Make all sessions follow the address."""
        return Steering(anchor=ADDRESS, is_fetched=lambda session: True, fetch_timeout_s=NETWORK_LEAVES_S)

    def start(self) -> None:
        """Start managing the address."""
        self._context.repeat("the virtual IP", self._manage_address, GUARD_S)

    def close(self) -> None:
        """Stop announcing the address."""
        self._is_carried = False
        self._follow_ownership()

    # --- the address --------------------------------------------------------------------------------------------------
    def held_epoch(self) -> int | None:
        """Return the epoch under which this gateway holds the address right now, or None."""
        return self._context.owned_epoch(ADDRESS) if self._is_carried else None

    def _current_announcement(self) -> Announcement | None:
        announcement = self._announcement
        return announcement if announcement is not None and announcement.epoch == self.held_epoch() else None

    def is_announced(self) -> bool:
        """Return whether an announcement has succeeded under the epoch that this gateway holds now."""
        announcement = self._current_announcement()
        return announcement is not None and announcement.has_succeeded

    def _is_unannounced(self, state: Unannounced) -> bool:
        return self._unannounced is state and self._current_announcement() is not None

    async def note_order(self, session: Session) -> None:
        """Make the next holder the address's home."""
        await self._chooser.note_order(session)

    def carry_own(self, session_id: str) -> None:
        """Start announcing the address."""
        self._is_carried = True
        self._follow_ownership()

    def release_own(self, session_id: str) -> None:
        """Stop announcing the address."""
        self.close()

    def carried_own(self) -> Collection[str]:
        """Return the address while it is carried."""
        return (ADDRESS,) if self._is_carried else ()

    def _follow_ownership(self) -> None:
        """Announce the address while this gateway holds it. Start over after an outage."""
        epoch = self.held_epoch()
        if self._announcement is not None and self._announcement.epoch != epoch:
            self._announcement.cancel()
            self._announcement = None
        if self._announcement is None and epoch is not None:
            self._unannounced = Unannounced.WAITS
            self._choose_at_ns = 0
            self._reached_ns = None
            self._announcement = Announcement(
                self._context.node_id,
                epoch,
                self._announce,
                self._schedule,
                is_held=lambda: self.held_epoch() == epoch,
                on_success=self._context.enqueue_all,
            )
            if self._last_announcement is not None:
                self._announcement.continue_from(self._last_announcement)
            self._last_announcement = self._announcement

    async def _manage_address(self) -> None:
        """Pass the address on if it cannot be announced here, or if `choice.py` decides to move it."""
        self._follow_ownership()
        announcement = self._current_announcement()
        if announcement is None or (session := await self._context.get(ADDRESS)) is None:
            return
        self._chooser.read(session)
        if announcement.has_succeeded:
            await self._manage_announced(announcement, session)
        else:
            await self._manage_unannounced(announcement, session)

    async def _manage_announced(self, announcement: Announcement, session: Session) -> None:
        context, now_ns = self._context, SystemClock.now_ns()
        refusers = refusers_of(session)
        # A less healthy gateway keeps the refusals for a round. Otherwise the address would go straight back.
        if refusers and (announcement.is_round_over() or context.takes_clients()):
            await context.forget_refusals(await self._chooser.note_refusals(session, refusers))
        elif now_ns >= self._choose_at_ns:
            self._choose_at_ns = now_ns + CHOOSE_EVERY_NS
            self._reached_ns = self._reached_ns or self._reached_since(announcement, now_ns)
            await self._chooser.decide(session, announcement.succeeded_ns, self._reached_ns, without=refusers)

    def _reached_since(self, announcement: Announcement, now_ns: int) -> int | None:
        """Return since when silence says something about this gateway, or None if it does not yet."""
        if now_ns >= announcement.succeeded_ns + self._schedule.lag_s * 10**9:
            return announcement.succeeded_ns
        return now_ns if self._context.has_heard_since(announcement.begun_ns) else None

    async def _manage_unannounced(self, announcement: Announcement, session: Session) -> None:
        context = self._context
        announcer = self._chooser.announcer()
        if announcer == context.node_id:
            self._serve_unannounced(Unannounced.IS_REACHED)
            is_listening = SystemClock.now_ns() < announcement.begun_ns + HEARING_NS
            if is_listening or context.has_heard_since(announcement.begun_ns):
                return
        has_given_up = announcement.failures >= ANNOUNCE_TRIES or announcement.has_timed_out
        if not has_given_up or await context.pass_on(session):
            return
        if announcer and announcer != context.node_id:
            self._serve_unannounced(Unannounced.IS_STRANDED)
        if announcement.is_round_over():
            await context.forget_refusals(session)

    def _serve_unannounced(self, state: Unannounced) -> None:
        if self._unannounced is not state:
            self._unannounced = state
            self._context.enqueue_all()

    # --- the clients --------------------------------------------------------------------------------------------------
    def may_install(self, session_id: str) -> bool:
        """Allow only the holder to start serving clients."""
        return session_id == ADDRESS or self.may_serve()

    def may_serve(self) -> bool:
        """Wait for the announcement, unless waiting cannot help."""
        return self.expects_answers() or self._is_unannounced(Unannounced.IS_STRANDED)

    def tries_others(self) -> bool:
        """Return True if the data path measures its traffic, because `choice.py` then runs trials."""
        return self._context.standing().traffic is not None

    def expects_answers(self) -> bool:
        """Return whether clients' answers can reach this gateway. Only the holder hears clients."""
        return self.is_announced() or self._is_unannounced(Unannounced.IS_REACHED)

    def creator(self, able: Placement, session_id: str) -> str | None:
        """Create new clients' sessions where the address is, or will be."""
        holder = self._context.owner_of(ADDRESS)
        return holder if holder in able.weights else able.preferred_node(ADDRESS)

    def evacuation_target(self, fitter: Placement, session_id: str) -> str | None:
        """Move only the address. Its next holder fetches the clients."""
        return fitter.preferred_node(ADDRESS) if session_id == ADDRESS else None

    def fetch_with(self, session: Session) -> Binding | None:
        """Fetch every client while the address is here, even if this gateway is unhealthy. No other one hears it."""
        if session.session_id == ADDRESS or not self.may_serve() or self._context.is_leaving():
            return None
        if not self.expects_answers() and session.owner == self._chooser.announcer():
            return None  # The network most likely still delivers to that gateway.
        return session.last_binding or NOWHERE

    # --- status for operators -----------------------------------------------------------------------------------------
    def why_not_serving(self) -> str | None:
        """Report an address that this gateway holds but that is not routed here."""
        announcement = self._current_announcement()
        if announcement is None or self.expects_answers() or announcement.problem is None:
            return None
        return f"it holds the virtual IP, and cannot announce it: {announcement.problem}"

    def warnings(self) -> Sequence[str]:
        """Warn if a repeat announcement has failed."""
        announcement = self._current_announcement()
        if announcement is None or not self.expects_answers() or announcement.problem is None:
            return ()
        return [f"the virtual IP cannot be announced again, so the next move may fail too: {announcement.problem}"]

    def status(self) -> GatewayStatus:
        """Add the state of the address, if this gateway holds it."""
        announcement = self._current_announcement()
        if announcement is None:
            return super().status()
        memory = self._chooser.memory
        address = AddressStatus(
            state=announcement.state,
            epoch=announcement.epoch,
            announced_at=announcement.announced_at,
            problem=announcement.problem,
            home=memory.home or None,
            tried=list(memory.tried[:-1] if memory.is_trial else memory.tried),
            held_ms=(SystemClock.now_ns() - announcement.begun_ns) // 10**6,
        )
        return {**super().status(), "address": address}
