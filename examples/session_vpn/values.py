"""What a session's value holds, which is all that the next owner knows about a client."""

from typing import NamedTuple

import msgpack

from raftstore import Seal, SealError, Session, SessionHandle

from .relay import Ticket


class State(NamedTuple):
    user: str
    session_key: bytes  # new for each login
    passed_bytes: int = 0  # as of the last release, so a crash loses the count of one binding
    ticket: Ticket | None = None  # for the packets that the previous owner holds


class Values:
    """A value reaches the witness and backups, so it is sealed. With the id as context it fits no other session."""

    def __init__(self, sealing_key: bytes) -> None:
        self._seal = Seal(sealing_key, "session_vpn 3")

    def seal(self, session_id: str, state: State) -> bytes:
        return self._seal.seal(msgpack.packb(state), session_id)

    def open(self, session: Session | SessionHandle) -> State:
        """A session that another program or another sealing key has made belongs to no user."""
        try:
            plain = self._seal.open(session.value or b"", session.session_id)
        except SealError:
            return State("", b"")
        user, session_key, passed_bytes, ticket = msgpack.unpackb(plain)
        return State(user, session_key, passed_bytes, None if ticket is None else Ticket(*ticket))
