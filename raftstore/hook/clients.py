"""What a hook believes about the clients in its VPN. `gateway.py` acts on it.

A session can be *kept*, which means that its client stays in the VPN during an outage, or *lost*, which means that its
client must be removed. A client may return while an earlier loss is still being handled, so a session can be both.
A loss goes through these states:

    none -- lose --> DUE -- begin_attempts --> OWED -- begin_call --> CALLED -- end_attempt --> none
                     DUE <--- end_attempt ---- OWED <-- lose, fail -- CALLED
    none <-- begin_reset -- DUE

So a loss is forgotten only after a successful call that began after it, or while `reset` runs, which the guard awaits.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from raftstore.types import Session


class _State(Enum):
    DUE = auto()  # No task is working on it.
    OWED = auto()  # A task is working on it, but no call of `release` covers it.
    CALLED = auto()  # The task's call covers it, unless that call fails.


@dataclass(slots=True)
class _Loss:
    state: _State = _State.DUE
    failures: int = 0


class VpnClients:
    """Only the hook's event loop uses it. Each periodic question reads only the few sessions that it concerns."""

    def __init__(self) -> None:
        self._bound: dict[str, Session] = {}
        self._kept: dict[str, int] = {}
        self._losses: dict[str, _Loss] = {}
        self.unacquired: set[str] = set()  # sessions that need an `acquire` if they stay here

    # --- bindings -----------------------------------------------------------------------------------------------------
    @property
    def bound(self) -> Mapping[str, Session]:
        """Each unreleased session, as this node last bound it."""
        return self._bound

    def note_bound(self, session: Session) -> None:
        """Remember a binding for its later release."""
        self._bound[session.session_id] = session

    def note_released(self, session_id: str, released: Session | None) -> None:
        """Forget a binding, unless the session was bound again during its release."""
        if self._bound.get(session_id) is released:
            self._bound.pop(session_id, None)

    # --- outages ------------------------------------------------------------------------------------------------------
    @property
    def kept(self) -> Mapping[str, int]:
        """The epoch of each kept session."""
        return self._kept

    def keep(self, session_id: str, epoch: int) -> None:
        """Let a client stay in the VPN while the gate is closed."""
        self._kept[session_id] = epoch

    def stop_keeping(self, session_id: str) -> None:
        """Record that a session is served again, or has been released."""
        self._kept.pop(session_id, None)

    # --- losses -------------------------------------------------------------------------------------------------------
    @property
    def lost(self) -> Collection[str]:
        """The lost sessions, in any state."""
        return self._losses.keys()

    def due(self) -> list[str]:
        """Return the lost sessions that no task is working on."""
        return sorted(session_id for session_id, loss in self._losses.items() if loss.state is _State.DUE)

    def failures(self, session_id: str) -> int:
        """Return how many calls in a row have failed to release a lost session."""
        return self._losses[session_id].failures

    def lose(self, session_id: str) -> None:
        """Record that a client must be removed. A call that is already running does not count for that."""
        self.stop_keeping(session_id)
        loss = self._losses.setdefault(session_id, _Loss())
        if loss.state is _State.CALLED:
            loss.state = _State.OWED

    def begin_attempts(self) -> list[str]:
        """Return the due sessions. The caller starts a task for each, which must call `end_attempt`."""
        due = self.due()
        for session_id in due:
            self._losses[session_id].state = _State.OWED
        return due

    def begin_call(self, session_id: str) -> None:
        """Record that the session's task is about to call `release`, or has found that unnecessary."""
        self._losses[session_id] = _Loss(_State.CALLED)

    def fail(self, session_id: str, failures: int) -> None:
        """Record that this many calls in a row have failed."""
        self._losses[session_id] = _Loss(_State.OWED, failures)

    def end_attempt(self, session_id: str) -> None:
        """Forget the loss if the task's call has covered it. Otherwise it is due again."""
        loss = self._losses[session_id]
        if loss.state is _State.CALLED:
            del self._losses[session_id]
        else:
            loss.state = _State.DUE

    def begin_reset(self, due: Iterable[str]) -> None:
        """Forget losses that a `reset` is about to cover. If it fails, the caller must `lose` them again."""
        for session_id in due:
            del self._losses[session_id]
