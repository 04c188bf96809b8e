"""What the callers of `end` share with the node, whether they use HTTP or a worker's connection."""

from raftstore.protocol.ops import Flag, Number, Word
from raftstore.types import Session

REASON = Word("reason")
FORCE = Flag("force")
CREATED_AT_MS = Number("created_at_ms", optional=True)


def life_of(session: str | Session) -> tuple[str, int | None]:
    """Return the id and the creation time, which together identify a life. A bare id stands for the current one."""
    return (session.session_id, session.created_at_ms) if isinstance(session, Session) else (session, None)
