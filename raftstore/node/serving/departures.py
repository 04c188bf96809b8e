"""What may happen to a session that is leaving this node. Everything that depends on it asks `Departures.allows`.

A departure is one attempt to give a session up, whatever its cause. It is local, so the log does not know of it, and
`get` still shows the session as it was. `releaser.py` leads it through its phases, and `../moves/hand_over.py`
through those of a hand-over:

    a drain, migration, close or end    QUEUED -> RELEASING -> PROPOSED -> OVER
    a hand-over                         QUEUED -> HANDING_OVER -> OFFERED (-> KEEPING) -> OVER
    a stop                              QUEUED -> RELEASING -> STOPPED, or UNRELEASED and perhaps RELEASING again

A departure that fails before its offer is OVER at once, and the session stays. Its handle has ended if it got beyond
QUEUED. A stop gives nothing back, so its departure is OVER only if the session leaves while that is still QUEUED.

A session can have several departures, as when its client roams during a drain. It then allows only what all of them
allow, so they take turns. The one exception is a stop, which begins beside an offer that the cluster cannot decide.
A phase can only forbid. What it allows may be refused for another reason, as most things are on a stopping node.

**Why there are never two owners.** Another node gets the session only through an operation of this one, through an
offer, or after this node's lease has expired or it has left (`raftstore/core/lease.py`). A departure reaches PROPOSED
or OFFERED only through `begin`, which takes the session out of the owned set and counts it as being given up, so that
no binding puts it back. It then passes the program's release and the last promise. Only `finish` ends that count. A
proposal has a count of its own until it is decided, so it needs no departure if there is nothing to wait for. An offer
is finished only when this node's replica shows a later version. So neither a timer, nor a cancelled caller, nor a lost
lease lets this node serve a session that another one may still get.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from itertools import chain

from raftstore.core.hand_over_messages import HandOverRequest, Released
from raftstore.core.peer_exchange import Respond
from raftstore.core.proposals import Answer, Request, Ticket
from raftstore.host.end_reasons import Outlook
from raftstore.node.requests.admission import Admission
from raftstore.protocol import ops
from raftstore.system.bridge import settle
from raftstore.types import Reason

MOVED = "MOVED"  # the end reason when the session is to go to another node

_HELD = Answer(True, Reason.SESSION_FROZEN, detail="this node is handing the session over to another one")


class Cause(Enum):
    """Why a session leaves."""

    HAND_OVER = auto()  # Another node wants to serve it, or to end it.
    DRAIN = auto()
    MIGRATION = auto()
    CLOSE = auto()  # It loses its binding, and this node remains its owner.
    END = auto()
    STOP = auto()


class Phase(IntEnum):
    """How far a departure has come."""

    QUEUED = auto()  # It waits for its turn, or for the program to have room. The client notices nothing yet.
    # The handle has ended. It waits for `on_release`, the last value's write, the last promise, and writes in flight.
    # A close need not wait for promises, and a stop waits for those of all sessions at its end.
    RELEASING = auto()
    HANDING_OVER = auto()  # The same for another node, whose `take` is to store the last value.
    PROPOSED = auto()  # The operation that gives the session up waits for the cluster's decision.
    OFFERED = auto()  # Other nodes may take the session's current version at any moment.
    KEEPING = auto()  # They still may, but none has come in time, so this node proposes to keep the session.
    STOPPED = auto()  # The program has released it for good. Other nodes may ask for it until the stop has finished.
    UNRELEASED = auto()  # The release has failed, or its last value is not saved. A hand-over repeats what is missing.
    OVER = auto()


class Act(Enum):
    """What this node may want to do with a session."""

    SERVE = auto()  # open a handle, act for it again, or take any other step towards that
    BIND = auto()  # propose a binding or a move for a caller. It voids a departure, whose version is then outdated.
    WRITE = auto()  # propose a value or a TTL for a caller or a handle
    RENEW = auto()  # keep a lasting session from expiring, also after its handle has ended
    BEGIN = auto()  # let another departure begin
    # End the stop without waiting for this departure. The node then announces that it has left, unless a release of the
    # stop is unfinished. That ends a session whose policy is "terminate", and so would void its hand-over.
    LEAVE = auto()


# No phase forbids proposing a `keep` or an end. Where a binding is allowed, only a low-level call proposes one, because
# `attach` and a host's calls wait for SERVE.
ALLOWS: dict[Phase, tuple[Act, ...]] = {
    Phase.QUEUED: (Act.SERVE, Act.BIND, Act.WRITE, Act.RENEW, Act.BEGIN, Act.LEAVE),
    Phase.RELEASING: (Act.BIND, Act.WRITE, Act.RENEW, Act.LEAVE),
    Phase.HANDING_OVER: (Act.WRITE, Act.RENEW),
    Phase.PROPOSED: (Act.BIND, Act.WRITE, Act.LEAVE),
    Phase.OFFERED: (),
    Phase.KEEPING: (),
    Phase.STOPPED: (Act.BIND, Act.WRITE, Act.RENEW, Act.BEGIN, Act.LEAVE),
    Phase.UNRELEASED: (Act.BIND, Act.WRITE, Act.RENEW, Act.BEGIN, Act.LEAVE),
    Phase.OVER: tuple(Act),
}

NEXT: dict[Phase, tuple[Phase, ...]] = {
    Phase.QUEUED: (Phase.RELEASING, Phase.HANDING_OVER, Phase.OVER),
    Phase.RELEASING: (Phase.PROPOSED, Phase.STOPPED, Phase.UNRELEASED, Phase.OVER),
    Phase.HANDING_OVER: (Phase.OFFERED, Phase.OVER),
    Phase.PROPOSED: (Phase.OVER,),
    Phase.OFFERED: (Phase.KEEPING, Phase.OVER),
    Phase.KEEPING: (Phase.OVER,),
    Phase.STOPPED: (),
    Phase.UNRELEASED: (Phase.RELEASING,),
    Phase.OVER: (),
}


@dataclass(slots=True)
class Asker:
    """A node that wants the session."""

    node_id: str
    request: HandOverRequest
    respond: Respond
    has_offer: bool = False


class Departure:
    """One attempt to give a session up. Only `Departures` changes its phase."""

    phase = Phase.QUEUED
    until_s: float | None = None  # when its caller stops waiting for the program, by the loop's clock
    waiting: tuple[asyncio.Future[None], ...] = ()  # the departures that wait for its next phase
    handle: object = None  # keeps the node's entry of the ended handle, with its last value and its renewals
    outlook: Outlook | None = None  # what the handle is told besides its reason. A stop has none.
    writes: tuple[Ticket, ...] = ()  # those that have advanced the session's version for it, or still may
    follows_any_write: bool = False  # Otherwise a caller has named the version, and only the release may advance it.

    # All nodes that ask for the session share one hand-over. A node's calls take turns, so its newest request counts.
    askers: dict[str, Asker]
    requester: str = ""  # the node that has asked first
    end_reason: str | None = None  # what the handle is told, if the session is handed over only to be ended
    offer: Released | None = None  # the version and the last value that the askers get
    offered_ns: int = 0
    timer: asyncio.TimerHandle | None = None  # ends the phase OFFERED

    def __init__(self, session_id: str, cause: Cause) -> None:
        self.session_id = session_id
        self.cause = cause
        self.askers = {}

    @property
    def is_releasing(self) -> bool:
        """Whether its `on_release` may be running. Any thread may read this."""
        return self.phase in (Phase.RELEASING, Phase.HANDING_OVER)

    async def next_phase(self) -> None:
        """Return when it has left its current phase."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiting += (waiter,)
        await waiter

    def version_after_writes(self, version: int) -> int:
        """Return the version to which its committed writes have advanced the session from `version`."""
        for write in self.writes:
            answer = write.answer
            is_committed = answer is not None and answer.decided and answer.reason is None
            if is_committed and write.request.field("expected_version") == version:
                version += 1
        return version


class Departures:
    """Those of one node. Only the node's event loop changes them. On another thread, an answer is only a hint."""

    def __init__(self, runtime: Admission) -> None:
        self._runtime = runtime
        self._by_session: dict[str, tuple[Departure, ...]] = {}

    def __iter__(self) -> Iterator[Departure]:
        return chain.from_iterable(self._by_session.values())

    # --- the question -------------------------------------------------------------------------------------------------
    def allows(self, session_id: str, act: Act) -> bool:
        """Return whether this node may do that now. An undecided proposal forbids SERVE, even without a departure."""
        if act is Act.SERVE and self._runtime.core.owned.is_giving_up(session_id):
            return False
        return self.forbidding(session_id, act) is None

    def forbidding(self, session_id: str, act: Act) -> Departure | None:
        """Return the departure that forbids this, for a caller that waits for it or explains it."""
        for departure in self._by_session.get(session_id, ()):
            if act not in ALLOWS[departure.phase]:
                return departure
        return None

    def all_forbidding(self, act: Act) -> list[Departure]:
        """Return the departures that forbid this, of all sessions."""
        return [departure for departure in self if act not in ALLOWS[departure.phase]]

    def why_refused(self, request: Request) -> Answer | None:
        """Return the refusal for an operation that the session's phase forbids. None forbids a `keep` or an end."""
        if request.session_id not in self._by_session or request.op in (ops.keep, ops.terminate):
            return None
        return None if self.allows(request.session_id, Act.WRITE if request.op.is_write else Act.BIND) else _HELD

    def find(self, session_id: str, cause: Cause) -> Departure | None:
        """Return the session's hand-over or its stop. It has at most one of each."""
        for departure in self._by_session.get(session_id, ()):
            if departure.cause is cause:
                return departure
        return None

    # --- the changes --------------------------------------------------------------------------------------------------
    def queue(self, session_id: str, cause: Cause) -> Departure:
        """Return a new departure. Unless it is a stop, the caller must `finish` it in any case."""
        departure = Departure(session_id, cause)
        self._by_session[session_id] = (*self._by_session.get(session_id, ()), departure)
        return departure

    def begin(self, departure: Departure, reason: str, end_handle: Callable[[Departure, str], None]) -> None:
        """Stop acting for the session, so that its data path is not set up again.

        The handle ends first. Otherwise the owned set would end it, which does not know where the session is going.
        """
        self.advance(departure, Phase.HANDING_OVER if departure.cause is Cause.HAND_OVER else Phase.RELEASING)
        end_handle(departure, reason)
        self._runtime.core.owned.begin_release(departure.session_id, reason)

    def note_write(self, ticket: Ticket) -> None:
        """Let a departure that is releasing the session account for this write, if it may."""
        request = ticket.request
        for departure in self._by_session.get(request.session_id or "", ()):
            if departure.is_releasing and (request.is_in_release or departure.follows_any_write):
                departure.writes += (ticket,)

    def advance(self, departure: Departure, phase: Phase) -> None:
        """Enter the next phase, and wake those that wait for it."""
        assert phase in NEXT[departure.phase], f"{departure.phase.name} cannot become {phase.name}"
        departure.phase = phase
        for waiter in departure.waiting:
            settle(waiter, None)
        departure.waiting = departure.writes = ()
        if departure.timer is not None:
            departure.timer.cancel()
            departure.timer = None

    def finish(self, departure: Departure) -> None:
        """Forget the departure. If the session has stayed, and nothing else gives it up, the node acts for it again."""
        session_id, has_begun = departure.session_id, departure.phase is not Phase.QUEUED
        self.advance(departure, Phase.OVER)
        if others := tuple(other for other in self._by_session[session_id] if other is not departure):
            self._by_session[session_id] = others
        else:
            del self._by_session[session_id]
        if has_begun:
            self._runtime.core.replica.end_giving_up(session_id)
