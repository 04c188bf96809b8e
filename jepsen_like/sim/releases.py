"""A release that speaks one protocol level more than the present one. Its heartbeats look different from that level on.

Nobody has written that release. It stands for the next one, so that tests can upgrade a cluster node by node.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from jepsen_like.sim.defects import patched
from raftstore.members import LEVEL_MAX
from raftstore.store.codec import MessageCodec
from raftstore.store.raft import messages

OLD, NEW = LEVEL_MAX, LEVEL_MAX + 1  # the highest level that a release speaks
NEW_HEARTBEAT = 31  # the last number that Raft's messages can have


def two_releases() -> AbstractContextManager[None]:
    """Let heartbeats have another number, and their fields in another order, from the level `NEW` on."""
    _, fields = messages.SCHEMAS["heartbeat"]
    changed = {**messages.SCHEMAS, ("heartbeat", NEW): (NEW_HEARTBEAT, " ".join(reversed(fields.split())))}
    return patched(messages, "PROTOCOL", MessageCodec(changed, messages.CHECKS))


def is_new_heartbeat(payload: bytes) -> bool:
    """Whether this message is one that the old release does not know."""
    return payload[1:2] == bytes([NEW_HEARTBEAT])


def as_read_by(release: int, payload: bytes) -> bytes:
    """Return a message as a node with that release reads it. What the old one does not know is no message to it."""
    return b"" if release == OLD and is_new_heartbeat(payload) else payload
