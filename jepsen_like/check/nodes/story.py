"""The observations of one client, and whether they violate a guarantee.

Linearizable reads of the session alternate with answered pings (pongs), and the two never overlap.

- **A non-owner.** The epoch grows with each change of owner, so if the reads before and after a pong show the same
  epoch, the session had that owner from before the ping was sent until its answer. No other node may have answered.
- **An ended session.** An owner that is cut off does not learn of the termination, but its lease expires, so no node
  may answer a ping that was sent more than a lease after a read showed the termination.
- **A new login.** If the user allows it, a client may log in again. Only a successful `attach` that leads to another
  life starts the story afresh. Until then each of the client's connections belongs to the ended life, whatever the
  cluster shows. Afterwards the other two rules apply to those connections.
- **Two bindings.** A successful `attach` has replaced the session's binding, so a ping that is sent afterwards over the
  previous connection must get no answer, from any node.

None of these depends on timing. A busy machine can hide a bug, but cannot fail a correct node.
"""

from typing import NamedTuple

from jepsen_like.check.findings import REMOVAL_LEASES, Finding
from raftstore import Session, SessionState

TWO = "two nodes served one client"
NON_OWNER = "a node served a client that another one owned"
TWO_BINDINGS = "one session had two live bindings"
ENDED = "an ended session was served"
UNSERVED = "a client was not served in the end"
REPORTED = "a probe saw something wrong"

ASK_OWNS = (
    "Check the session's handle, or `owns()`, for each packet. Callbacks are not enough, because after a pause "
    "packets arrive before the callbacks run. Also make sure that the probe says yes only when that specific node "
    "answers."
)
ASK_THE_HANDLE = (
    "Give each connection the handle that `login` or `reconnect` returned for it, and check that handle for each "
    "packet. `owns()` says that this node has the session, but not which connection does. "
    "Also make sure that the probe does not send `ping-previous` over its current connection."
)
DO_NOT_REVIVE = (
    "The session was revived. Call `login`, or `Node.attach` with `create=True`, only for a fresh login, and "
    "`reconnect` for a client that comes back."
)
ALLOW_NEW_LOGIN = (
    'If your clients cannot be kept from logging in, as with "Resume, or else log in" in the manual, pass '
    "--allow-new-login. That excuses only a login by `attach` after the check has ended the session."
)
ADOPT = (
    "Serve every handle passed to `on_arrival`, or every session passed to `on_assigned`, even after a lease gap. If "
    "your clients must reconnect on their own, pass --reattach."
)
SERVE_THE_HANDLE = (
    "Its last `attach` succeeded. Serve the handle that `login` or `reconnect` returns, and close it only when its "
    "connection has ended. Also make sure that the probe pings over its newest connection to that node."
)
ASK_THE_PROBE = (
    "Only the probe can tell. If state went back, continue from `handle.value` rather than `session.value`, and "
    "`handle.save` whatever must survive a crash. If a packet reached an ended connection, check the handle also for "
    "each packet towards the client."
)


class Broken(Exception):  # noqa: N818 - an outcome
    """A guarantee was violated, so the check can stop."""

    def __init__(self, finding: Finding) -> None:
        super().__init__(finding.sentence)
        self.finding = finding


def reported(client: str, at_ns: int, text: str) -> Finding:
    """Return the finding that this client's probe has reported. Quoting keeps control characters off the terminal."""
    return Finding(REPORTED, client, at_ns, f"{client} reported {text!r}", ASK_THE_PROBE)


class Read(NamedTuple):
    asked_ns: int
    answered_ns: int
    session: Session


class Pong(NamedTuple):
    asked_ns: int
    answered_ns: int
    node: str


class Life(NamedTuple):
    """Identifies one use of a session id, from a login to its end."""

    session_id: str
    created_at_ms: int

    @classmethod
    def of(cls, session: Session) -> Life:
        return cls(session.session_id, session.created_at_ms)


class Story:
    """Takes reads and pongs in chronological order, and raises Broken as soon as they show a violation.

    The options of the check only choose the hints, so that none advises an option that was passed.
    """

    def __init__(
        self, client: str, lease_ms: int, *, clients_reattach: bool = False, allows_new_login: bool = False
    ) -> None:
        self.client = client
        self.reads: list[Read] = []
        self.pongs: list[Pong] = []
        self.served: Pong | None = None  # the last pong known to come from the owner
        self.ended_ns: int | None = None
        self._ended_life: Life | None = None
        self._may_have_logged_in = False  # since the last read
        self._grace_ns = REMOVAL_LEASES * lease_ms * 1_000_000
        self._unjudged: list[Pong] = []  # the pongs since the last read
        self._unserved_hint = SERVE_THE_HANDLE if clients_reattach else ADOPT
        self._revival_hint = DO_NOT_REVIVE if allows_new_login else f"{DO_NOT_REVIVE} {ALLOW_NEW_LOGIN}"

    @property
    def session(self) -> Session | None:
        """The session as last read."""
        return self.reads[-1].session if self.reads else None

    def is_over(self, at_ns: int) -> bool:
        """Return whether the session ended long enough before this time that no node may serve it."""
        return self.ended_ns is not None and at_ns > self.ended_ns + self._grace_ns

    def add_pong(self, pong: Pong) -> None:
        self.pongs.append(pong)
        self._unjudged.append(pong)

    def add_possible_login(self) -> None:
        """Note a successful `attach` that was allowed to log in. The next read shows whether it did."""
        self._may_have_logged_in = True

    def add_read(self, read: Read) -> None:
        before = self.session
        pongs, self._unjudged = self._unjudged, []
        self.reads.append(read)
        self._follow_life(read)
        for pong in pongs:
            if self.is_over(pong.asked_ns):
                raise Broken(self._served_after_end(pong, read.session))
        if before is not None and (before.session_id, before.epoch) == (read.session.session_id, read.session.epoch):
            self._judge(pongs, before)

    def _follow_life(self, read: Read) -> None:
        life = Life.of(read.session)
        if self._may_have_logged_in and life != self._ended_life:
            self.ended_ns = None
        self._may_have_logged_in = False
        if self.ended_ns is None and read.session.state is SessionState.TERMINATED:
            self.ended_ns = read.answered_ns
            self._ended_life = life

    def _judge(self, pongs: list[Pong], session: Session) -> None:
        of_owner = [pong for pong in pongs if pong.node == session.owner]
        for pong in pongs:
            if pong.node != session.owner:
                also = ", and served it too" if of_owner else ""
                owner = f"{session.owner} owned it in epoch {session.epoch}{also}"
                sentence = f"{self.client} was served by {pong.node}, while {owner}"
                raise Broken(Finding(TWO if of_owner else NON_OWNER, self.client, pong.answered_ns, sentence, ASK_OWNS))
            self.served = pong

    def _served_after_end(self, pong: Pong, session: Session) -> Finding:
        assert self.ended_ns is not None
        late_ms = (pong.asked_ns - self.ended_ns) // 1_000_000
        sentence = f"{self.client} was served by {pong.node} {late_ms:,} ms after its session ended"
        hint = ASK_OWNS if session.state is SessionState.TERMINATED else self._revival_hint
        return Finding(ENDED, self.client, pong.answered_ns, sentence, hint)

    def two_bindings(self, at_ns: int, node: str) -> Finding:
        """Return the finding that the previous connection was served after a reattach at this node."""
        sentence = f"{self.client} was still served over its previous connection after it reattached at {node}"
        return Finding(TWO_BINDINGS, self.client, at_ns, sentence, ASK_THE_HANDLE)

    def unserved(self, at_ns: int, *, is_attaching: bool) -> Finding:
        """Return the finding that no node serves this client."""
        sentence = f"{self.client} is not served by any node, although all nodes have been ready for a while"
        session = self.session
        if session is None:
            hint = "It cannot log in. See the node logs."
        elif session.state is SessionState.TERMINATED:
            hint = f"Its session ended unexpectedly ({session.reason}). Is it being renewed?"
        else:
            advice = "No node lets it reattach. See their logs." if is_attaching else self._unserved_hint
            hint = f"Its session is {session.state.name} at {session.owner}. {advice}"
        return Finding(UNSERVED, self.client, at_ns, sentence, hint)
