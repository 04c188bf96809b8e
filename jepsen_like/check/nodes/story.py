"""What was seen of one client, and whether that breaks a promise.

Linearizable reads of the session (looks) and pings that a node has answered (sights) take turns, and never overlap.

- **A stranger.** The epoch grows with each change of owner. So if the looks before and after a sight show the same
  epoch, the session had that owner from before the ping was sent until its answer. No other node may have answered.
- **An ended session.** An owner that is cut off does not hear of the end, but its lease ends. So no node may answer a
  ping that was sent more than a lease after a look has shown the end.
- **Two bindings.** A successful `attach` has replaced the session's binding. So a ping that is sent afterwards over the
  previous connection must get no answer, from any node.

None of these rests on how fast anything runs. A busy machine can hide a mistake, but cannot convict a correct node.
"""

from __future__ import annotations

from typing import NamedTuple

from jepsen_like.check.findings import REMOVAL_LEASES, Finding
from raftstore import Session, SessionState

TWO = "two nodes served one client"
NON_OWNER = "a node served a client that another one owned"
TWO_BINDINGS = "one session had two live bindings"
ENDED = "an ended session was served"
UNSERVED = "a client was not served in the end"

ASK_OWNS = (
    "Check the session's handle, or `owns()`, for each packet. Callbacks are not enough, because after a pause "
    "packets come before them. Or does the probe say yes without an answer from that very node?"
)
ASK_THE_HANDLE = (
    "Give each connection the handle that `login` or `reconnect` returned for it, and check that handle for each "
    "packet. `owns()` cannot tell two connections on one node apart, because a reattach there keeps the epoch. "
    "Or does the probe send `ping-previous` over its current connection?"
)
DO_NOT_REVIVE = (
    "The session has begun again. Call `login` only for a fresh login, and `reconnect` for a client that comes back. "
    "`Node.attach` needs `create=False` for that."
)
TAKE_UP = (
    "Serve each handle that `on_arrival` gets, or each session that `on_assigned` names, also after a lease gap. "
    "If your clients have to come back by themselves, say so with --reattach."
)


class Broken(Exception):  # noqa: N818 - an outcome
    """A promise was broken, so there is no need to go on."""

    def __init__(self, finding: Finding) -> None:
        super().__init__(finding.sentence)
        self.finding = finding


class Read(NamedTuple):
    asked_ns: int
    answered_ns: int
    session: Session


class Pong(NamedTuple):
    asked_ns: int
    answered_ns: int
    node: str


class Story:
    """Takes looks and sights in the order of time, and raises Broken as soon as they convict."""

    def __init__(self, client: str, lease_ms: int) -> None:
        self.client = client
        self.reads: list[Read] = []
        self.pongs: list[Pong] = []
        self.served: Pong | None = None  # the last sight that is known to be of the owner
        self.ended_ns: int | None = None
        self._grace_ns = REMOVAL_LEASES * lease_ms * 1_000_000
        self._unjudged: list[Pong] = []  # the sights since the last look

    @property
    def session(self) -> Session | None:
        """The session as it was seen last."""
        return self.reads[-1].session if self.reads else None

    def is_over(self, at_ns: int) -> bool:
        """Return whether the session has ended so long before this time that no node may serve it."""
        return self.ended_ns is not None and at_ns > self.ended_ns + self._grace_ns

    def add_pong(self, pong: Pong) -> None:
        self.pongs.append(pong)
        self._unjudged.append(pong)

    def add_read(self, read: Read) -> None:
        before = self.session
        pongs, self._unjudged = self._unjudged, []
        self.reads.append(read)
        if self.ended_ns is None and read.session.state is SessionState.TERMINATED:
            self.ended_ns = read.answered_ns
        for pong in pongs:
            if self.is_over(pong.asked_ns):
                raise Broken(self._served_after_end(pong, read.session))
        if before is not None and before.epoch == read.session.epoch:
            self._judge(pongs, before)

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
        sentence = f"{self.client} was served by {pong.node} {late_ms:,} ms after its session had ended"
        hint = ASK_OWNS if session.state is SessionState.TERMINATED else DO_NOT_REVIVE
        return Finding(ENDED, self.client, pong.answered_ns, sentence, hint)

    def two_bindings(self, at_ns: int, node: str) -> Finding:
        """Return the finding that the previous connection was served after a reattach at this node."""
        sentence = f"{self.client} was still served over its previous connection after it had reattached at {node}"
        return Finding(TWO_BINDINGS, self.client, at_ns, sentence, ASK_THE_HANDLE)

    def unserved(self, at_ns: int, *, is_attaching: bool) -> Finding:
        """Return the finding that nobody serves this client."""
        sentence = f"{self.client} is served by no node, although all nodes have long been ready"
        session = self.session
        if session is None:
            hint = "It cannot log in. See the logs of the nodes."
        elif session.state is SessionState.TERMINATED:
            hint = f"Its session has ended without the check's order ({session.reason}). Is it renewed?"
        else:
            advice = "No node lets it reattach. See their logs." if is_attaching else TAKE_UP
            hint = f"Its session is {session.state.name} at {session.owner}. {advice}"
        return Finding(UNSERVED, self.client, at_ns, sentence, hint)
