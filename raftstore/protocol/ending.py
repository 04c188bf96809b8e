"""What the callers of `end` share with the node, whether they use HTTP or a worker's connection."""

from raftstore.protocol.ops import Flag, Word

REASON = Word("reason")
FORCE = Flag("force")
