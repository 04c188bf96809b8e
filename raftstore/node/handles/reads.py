"""The reads of hosts and workers, which wait out an election like their other calls."""

from typing import override

from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.host.slots import Rank
from raftstore.node.calls.call import READ, Refusal, Steps
from raftstore.node.handles.host_call import HostCall
from raftstore.node.handles.writes import is_transient
from raftstore.node.requests.scans import read_session
from raftstore.types import Reason, Session, SessionState


class _Reading[T](HostCall[T]):
    """A read has no effect, so it needs no lock, and its errors need no translation."""

    rank = Rank.READ
    is_write = False

    @override
    def obstacle_in(self, refusal: Refusal) -> Refusal | None:
        return refusal if isinstance(refusal, Unavailable) and is_transient(self.runtime, refusal) else None

    @override
    def error_for(self, problem: Refusal | OutcomeUnknown) -> Refusal | OutcomeUnknown:
        return problem


class Get(_Reading[Session]):
    """Returns the session if it has not ended."""

    name = "get"

    @override
    def attempt(self) -> Steps[Session]:
        if elsewhere := self.runtime.why_elsewhere(self.session_id):
            raise elsewhere
        yield READ
        session = read_session(self.runtime, self.session_id)
        if session.state is SessionState.TERMINATED:
            raise Rejected(Reason.SESSION_TERMINATED, session)
        return session


class CatchUp(_Reading[None]):
    """Returns when a listing of this replica is linearizable."""

    @override
    def attempt(self) -> Steps[None]:
        yield READ
