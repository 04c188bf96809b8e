"""What the callers of `end` share with the node, whether they use HTTP or a worker's connection."""

from raftstore.errors import Unavailable
from raftstore.protocol.ops import Flag, Word
from raftstore.types import Reason

REASON = Word("reason")
FORCE = Flag("force")


def too_old_for_end(endpoint: str) -> Unavailable:
    """Return the error for a node that does not know the call."""
    detail = f"the node at {endpoint} is older than 0.9.0, and does not know `end`; upgrade it, or ask another node"
    return Unavailable(Reason.CHANGE_REFUSED, detail)
