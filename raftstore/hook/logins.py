"""Matches the connections that a hook lists with the logins of its node, and so finds those for which nobody has asked.

The hook's word `unasked` gets these, and may answer by calling an instance `unsafe` (`admission.py`). That only stops
packets, so it cannot make two owners. But it stops a whole gateway, so every doubt counts in favor of the VPN.

**Why a connection that has asked is never blamed.** The node binds a session before it answers the connect script, and
the VPN lists the connection as `login` until it has that answer. So the login is on record when a list first shows the
connection as `up`, however slow the scripts or the lists are. A connection is judged only then, so it does not matter
what becomes of its session, or of its name. The node's start has removed the connections of the previous process.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

from raftstore.hook.comparison import Survey

LOGINS_MAX = 200_000  # If so many wait for a list, they are forgotten, and that list blames no connection.


class Login(NamedTuple):
    """A binding that the node has made."""

    session_id: str
    transport_id: str


class Findings(NamedTuple):
    """What a list has shown about the logins. Both have the connections' ids as their keys."""

    unasked: Mapping[str, str]  # the names of the new connections that have no login
    renamed: Mapping[str, str]  # the session ids of all connections that have logged in under another name


class Logins:
    """The logins whose connections have not been listed yet. `review` may run on another thread than `note`."""

    def __init__(self) -> None:
        self._noted: deque[Login] = deque(maxlen=LOGINS_MAX)
        # By how many lists they have missed. The first may have begun before the login, and the second has not.
        self._waiting: list[list[Login]] = [[], []]
        self._judged: Mapping[str, Set[str]] = {}  # the connections that have been up, by name
        self._renamed: dict[str, str] = {}

    def note(self, login: Login) -> None:
        """Record a binding."""
        self._noted.append(login)

    def review(self, survey: Survey) -> Findings:
        """Judge the connections that are new in this list. All logins from before its end must have been noted."""
        up, logging_in = survey.connections
        by_age = [[self._noted.popleft() for _ in range(len(self._noted))], *self._waiting]
        spare = Counter(login for logins in by_age for login in logins)
        judged = self._judged
        if spare.total() >= LOGINS_MAX:
            spare.clear()
            judged = up
        known = {connection for connections in judged.values() for connection in connections}
        new = {connection: name for name in up for connection in sorted(up[name]) if connection not in known}
        names = {login.session_id for login in spare}

        unmatched = _without_own_login(new, spare, survey)
        by_transport = {login.transport_id: login.session_id for login in +spare}
        self._renamed = {one: self._renamed[one] for name in up for one in up[name] if one in self._renamed}
        for connection in unmatched:
            if session_id := by_transport.get(_transport_id(connection)):
                self._renamed[connection] = session_id

        fresh, older, oldest = (_take(logins, spare) for logins in by_age)
        self._waiting = [fresh, older + [login for login in oldest if login.session_id in logging_in]]
        # A bridged client looks like a login again when its route has expired.
        self._judged = {name: judged[name] for name in logging_in if name in judged and name not in up} | dict(up)
        unasked = {one: name for one, name in unmatched.items() if name not in names and one not in self._renamed}
        return Findings(unasked, self._renamed)


def _without_own_login(new: Mapping[str, str], spare: Counter[Login], survey: Survey) -> dict[str, str]:
    """Return the connections that no binding names. The others use up their logins, which then excuse nobody else."""
    unmatched = {}
    for connection, name in new.items():
        login = Login(name, _transport_id(connection))
        _epoch, binding = survey.attached.get(name, (0, None))
        if spare[login]:
            spare[login] -= 1
        elif binding is None or binding.transport_id != login.transport_id:
            unmatched[connection] = name
    return unmatched


def _take(logins: Iterable[Login], spare: Counter[Login]) -> list[Login]:
    """Return those of these logins that are not used up."""
    taken = []
    for login in logins:
        if spare[login]:
            spare[login] -= 1
            taken.append(login)
    return taken


def _transport_id(connection: str) -> str:
    """A hook may end the id of a connection with a dot and the `transport_id` of its binding."""
    return connection.rpartition(".")[2]
