"""Health evidence from real clients: either the gateway hears them, or they do not answer its handshakes.

A gateway considers itself cut off if it hears no client, and

- `SILENT_CLIENTS` clients that were active do not answer its handshake initiations, or
- `STUCK_CLIENTS` clients keep sending initiations without completing a handshake, which suggests that its responses are
  lost.

Both are called *silence* here. Hearing any one client ends it, so a problem with a few clients does not affect the
rest. No reply is expected while initiations are still in the data path's queue.

**Silence moves clients at most once,** because they may simply have gone offline. A session that moves for this reason
is first marked `UNANSWERED` in its binding. Silence never moves a session that arrived with the mark, and the silence
of such clients only causes a warning. The mark is cleared when the client is heard. It is stored in the cluster's log,
so it survives restarts. If all clients follow one of the mode's sessions, such as the virtual IP, that session carries
the mark for all of them.

**In a mode that tries other gateways on its own, silence does not lower the rank.** Silent clients then count as
waiting for a reply.

**A gateway that has lost its clients gets no more evidence.** So it stays doubtful for `CUT_OFF_NS`, unless it hears a
client, another fault clears that would explain the silence, or the next gateway sees the same silence.
"""

from collections.abc import Collection, Iterable
from itertools import islice

from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.installed import DialledEndpoint, InstalledClient, InstalledClients
from raftstore.gateway.modes.mode import Mode
from raftstore.gateway.sessions import GatewaySessions
from raftstore.gateway.traffic import ASKING_NS
from raftstore.protocol.gateway_names import has_no_answer
from raftstore.system.clock import SystemClock
from raftstore.types import Session

HEARD_NS = 30 * 10**9  # How long a client counts as heard. An idle one sends a keepalive every 25 s, if at all.
SILENT_CLIENTS = 10  # The gateway counts as cut off if this many clients do not reply to its initiations.
SILENT_NS = 5 * 10**9  # A client counts as silent if it does not reply to an initiation within this time.
REPEATED_NS = 5 * 10**9  # WireGuard's retransmit interval. The gate may have dropped the previous reply.
# The gateway also counts as cut off if this many clients keep initiating without completing a handshake. So few are
# enough, because they are known to be online.
STUCK_CLIENTS = 3
CUT_OFF_NS = 600 * 10**9  # how long a gateway stays doubtful after its silent clients have left
ANSWER_ELSEWHERE_NS = 15 * 10**9  # how long the clients that have left may take to answer the next gateway
SESSIONS_READ_MAX = 1_000  # The most sessions whose marks are read in one review. The rest are ignored.


class ClientEvidence:
    """What one gateway concludes from its clients."""

    def __init__(
        self, mode: Mode, sessions: GatewaySessions, installed: InstalledClients, deadline: GateDeadline
    ) -> None:
        self._mode = mode
        self._sessions = sessions
        self._installed = installed
        self._deadline = deadline
        self._heard_ns = 0  # when a client was last heard, or 0
        self._excused_ns = 0  # Handshake initiations from before this time say nothing about the gateway.
        self._shut_ns = 0  # when a poll last found that replies could not arrive
        self._delayed_ns = 0  # the last time that initiations were still queued in the data path
        self._silent: dict[str, int] = {}  # clients that have not replied, and when each initiation was sent
        self._stuck: Collection[str] = ()
        self._polled_ns = 0
        self.asking: Collection[str] = ()  # the silent clients that were recently active. Any thread may read it.
        self._silence: str | None = None  # the result of the last review
        self._cut_off: str | None = None  # the silence that makes the gateway doubtful
        self._cut_off_ns = 0  # when it was last detected
        self._marked: dict[str, int] = {}  # the sessions marked here, with their epochs
        self._marked_ns = 0  # when the last one was marked, until their outcome is known

    # --- observations -------------------------------------------------------------------------------------------------
    def note_heard(self) -> None:
        """Record that authenticated packets from a real client have arrived."""
        self._heard_ns = SystemClock.now_ns()
        self.excuse()

    def note_stuck(self, session_ids: Collection[str]) -> None:
        """Record the clients that keep retransmitting initiations. This is empty while other clients get through."""
        self._stuck = session_ids

    def note_calls_delayed(self, until_ns: int) -> None:
        """Record that handshake initiations were queued until this time, so any may have been sent that late."""
        self._delayed_ns = until_ns

    def excuse(self) -> None:
        """Disregard all silence so far."""
        self._excused_ns = SystemClock.now_ns()
        self._silence = self._cut_off = None
        self._silent = {}
        self._stuck = self.asking = ()

    def note_poll(self, begun_ns: int) -> None:
        """Update which clients have answered their handshake initiations, from a poll that started at `begun_ns`."""
        now_ns = SystemClock.now_ns()
        awaited = {s: client for s, client in self._installed.clients.items() if client.handshake_started_ns}
        for client in filter(_has_answered, awaited.values()):
            client.notes["silent_s"] = (now_ns - client.silent_ns) // 10**9
            client.handshake_started_ns = 0
            self.note_heard()
        if awaited and (self._deadline.why_shut() is not None or not self._mode.expects_answers()):
            self._shut_ns = now_ns
        self._polled_ns = begun_ns
        is_open = begun_ns >= self._shut_ns + REPEATED_NS + SILENT_NS
        started = ((s, client.handshake_started_ns) for s, client in awaited.items() if is_open)
        sent = ((s, max(at_ns, self._delayed_ns)) for s, at_ns in started if at_ns > self._excused_ns)
        self._silent = {s: at_ns for s, at_ns in sent if at_ns <= begun_ns - SILENT_NS}

    # --- conclusions --------------------------------------------------------------------------------------------------
    async def review(self) -> None:
        """Evaluate the last poll. This reads sessions, but never yields."""
        due_ns = self._polled_ns - SILENT_NS - self._mode.detour_ns
        overdue = [session_id for session_id, at_ns in self._silent.items() if at_ns <= due_ns]
        recent = await self._read(s for s in overdue if self._silent[s] > due_ns - ASKING_NS)
        self.asking = [session.session_id for session in recent if not has_no_answer(session.last_binding)]
        if len(self._stuck) >= STUCK_CLIENTS:
            self._silence = "its clients repeat their handshake initiations, and none gets its response"
            may_move = await self._count_movable(self._stuck) >= STUCK_CLIENTS
        elif len(self._silent) >= SILENT_CLIENTS:
            self._silence = "no client answers its handshake initiations"
            may_move = await self._count_movable(overdue) >= SILENT_CLIENTS
        else:
            self._silence, may_move = None, False
        now_ns = SystemClock.now_ns()
        if self._mode.tries_others():
            self._cut_off = None
        elif may_move:
            self._cut_off, self._cut_off_ns = self._silence, now_ns
        elif now_ns > self._cut_off_ns + CUT_OFF_NS or await self._is_silent_elsewhere():
            self._cut_off = None
        if self._cut_off is None:
            self._marked = {}

    async def _count_movable(self, session_ids: Iterable[str]) -> int:
        """Return how many of these clients silence may still move."""
        if not all(map(self.may_move, await self._read(self._mode.own_entries))):
            return 0
        return sum(map(self.may_move, await self._read(session_ids)))

    async def _is_silent_elsewhere(self) -> bool:
        """Return whether the sessions that left are still marked. Checked once, after allowing time for a reply."""
        if not self._marked_ns or SystemClock.now_ns() < self._marked_ns + ANSWER_ELSEWHERE_NS:
            return False
        self._marked_ns = 0
        return all(has_no_answer(session.last_binding) for session in await self._read(self._marked))

    async def _read(self, session_ids: Iterable[str]) -> list[Session]:
        found = [await self._sessions.get(session_id) for session_id in islice(session_ids, SESSIONS_READ_MAX)]
        return [session for session in found if session is not None]

    def is_heard(self) -> bool:
        """Return whether a client was heard recently."""
        return self._heard_ns > 0 and SystemClock.now_ns() < self._heard_ns + HEARD_NS

    def has_heard_since(self, since_ns: int) -> bool:
        """Return whether a client was heard after that time."""
        return self._heard_ns > since_ns

    def why_cut_off(self) -> str | None:
        """Return the silence that makes this gateway doubtful, or None."""
        return self._cut_off

    def warnings(self) -> list[str]:
        """Warn about silence that does not move any client."""
        if self._silence is None or self._cut_off is not None:
            return []
        return [f"{self._silence}; they may be offline; if not, check the network path between them and the gateways"]

    # --- the mark -----------------------------------------------------------------------------------------------------
    def may_move(self, session: Session) -> bool:
        """Return whether silence may move a session of this gateway."""
        return not has_no_answer(session.last_binding) or self._marked.get(session.session_id) == session.epoch

    def note_mark(self, session: Session) -> None:
        """Record that a session is about to be marked here."""
        self._marked[session.session_id] = session.epoch
        self._marked_ns = SystemClock.now_ns()


def _has_answered(client: InstalledClient) -> bool:
    return client.remote is not None and not isinstance(client.remote, DialledEndpoint)
