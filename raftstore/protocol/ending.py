"""What the callers of `end` share with the node, whether they use HTTP or a worker's connection."""

from raftstore.protocol.ops import Flag, Number, Word
from raftstore.protocol.plain import all_plain, plain
from raftstore.types import Session

REASON = Word("reason")
FORCE = Flag("force")
CREATED_AT_MS = Number("created_at_ms", optional=True)
CREATED_AT_MS_OF_A_SESSION = Number("created_at_ms")  # Without it, a `Session` would stand for any later life too.


def life_of(session: str | Session) -> tuple[str, int | None]:
    """Return the id and the creation time, which together identify a life. A bare id stands for the current one.

    Raises InvalidArgument if a program has rebuilt the session with an invalid creation time.
    """
    if not isinstance(session, Session):
        return plain(session), None
    session_id, created_at_ms = all_plain(session.session_id, session.created_at_ms)
    CREATED_AT_MS_OF_A_SESSION.validate(created_at_ms)
    return session_id, created_at_ms
