"""What a handle says about its end. Workers use this module too, so it must not import the node.

All of it describes what was asked of the node. None of it grants or proves anything, so no guarantee depends on it.
"""

from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import NamedTuple

from raftstore.protocol.worker_wire import Message

_MOVES_CACHED = 256
_FINAL_IN_0_11 = ("LOGOUT", "NEW_LOGIN", "POLICY", "TTL_EXPIRED")  # A node of that release sends no `final`.


class _Word(StrEnum):
    """An enum whose members look like their strings, also inside a list or after `%r`."""

    def __repr__(self) -> str:
        return repr(self.value)


class EndReason(_Word):
    """Why a handle has ended, if raftstore has chosen the reason. Each member equals its name, and prints as it.

    A reason says what was asked, and proves nothing. After NEW_LOGIN, for example, the login may still fail, and the
    life then goes on with its last value. "Why a handle ends" in the manual explains the usual ones.
    """

    # The client, the program or an operator has asked for it.
    MOVED = "MOVED"
    NEW_LOGIN = "NEW_LOGIN"
    REPLACED = "REPLACED"
    DETACHED = "DETACHED"
    LOGOUT = "LOGOUT"
    POLICY = "POLICY"
    DRAIN = "DRAIN"
    TTL_EXPIRED = "TTL_EXPIRED"
    NODE_STOPPING = "NODE_STOPPING"
    WORKER_STOPPING = "WORKER_STOPPING"

    # The node or the worker has lost its right to serve the session.
    LEASE_LAPSED = "LEASE_LAPSED"
    LOOP_STALLED = "LOOP_STALLED"
    CONNECTION_LOST = "CONNECTION_LOST"
    WORKER_LOST = "WORKER_LOST"
    OWNER_LOST = "OWNER_LOST"
    OWNER_CHANGED = "OWNER_CHANGED"
    FAILOVER = "FAILOVER"
    AUTOMATIC_FAILOVER = "AUTOMATIC_FAILOVER"
    GIVEN_UP = "GIVEN_UP"
    LATE_COMMIT = "LATE_COMMIT"
    SNAPSHOT_INSTALLED = "SNAPSHOT_INSTALLED"

    # This event has stopped the node.
    CLUSTER_REPLACED = "CLUSTER_REPLACED"
    COMMITS_FORGOTTEN = "COMMITS_FORGOTTEN"
    DIRECTORY_CHANGED = "DIRECTORY_CHANGED"
    DIRECTORY_COPIED = "DIRECTORY_COPIED"
    DIRECTORY_LOST = "DIRECTORY_LOST"
    INTERNAL_ERROR = "INTERNAL_ERROR"
    INVARIANT_VIOLATION = "INVARIANT_VIOLATION"
    NODE_DUPLICATE = "NODE_DUPLICATE"
    NODE_FENCED = "NODE_FENCED"
    NODE_REMOVED = "NODE_REMOVED"
    RELEASE_TOO_OLD = "RELEASE_TOO_OLD"
    SNAPSHOT_UNREADABLE = "SNAPSHOT_UNREADABLE"
    STATE_DIVERGENCE = "STATE_DIVERGENCE"
    STORAGE_FAILED = "STORAGE_FAILED"


END_REASONS: dict[str, EndReason] = {reason.value: reason for reason in EndReason}


class MoveCause(_Word):
    """Who wants a session at another node: its client (ROAM), a drain (DRAIN), or a call of `migrate` (MIGRATION)."""

    ROAM = "ROAM"  #: Its client has arrived there, and that node has asked for the session.
    DRAIN = "DRAIN"  #: This node is being drained, by an operator or by `stop(drain=True)`.
    MIGRATION = "MIGRATION"  #: An operator or a program has called `migrate` or `freeze` for this session.


_CAUSES = frozenset(MoveCause)


@dataclass(frozen=True, slots=True)
class Move:
    """Where a session is to go, and why. This says what was asked, and proves nothing.

    The move may still fail, or another node may get the session. Only `get` shows where it is.
    """

    cause: MoveCause  #: Who wants it there.
    node_id: str  #: The node that is to get the session.
    public_address: str | None  #: Where clients reach that node, as `HOST:PORT`, or None if it has no such address.


class Outlook(NamedTuple):
    """What is to become of a session whose handle ends."""

    move: Move | None = None
    is_final: bool = False
    is_paced: bool = False  # whether another node's `end` or login has waited for room, as a move does


LIVES_ON = Outlook()
FINAL = Outlook(is_final=True)
FINAL_AND_PACED = Outlook(is_final=True, is_paced=True)


@lru_cache(_MOVES_CACHED)
def moving(cause: str, node_id: str, public_address: str | None, is_final: bool = False) -> Outlook:
    """Return the outlook of a session that is to move. All that go the same way share one."""
    return Outlook(Move(MoveCause(cause), node_id, public_address), is_final)


# --- in a worker's `release` event ------------------------------------------------------------------------------------


def event_fields(move: Move | None, is_final: bool, is_paced: bool) -> Message:
    """Return the fields that tell a worker this outlook."""
    fields: Message = {"final": is_final}
    if move is not None:
        fields["move"] = {"cause": move.cause, "node": move.node_id, "public_address": move.public_address}
    if is_paced:
        fields["paced"] = True
    return fields


def outlook_in(event: Message) -> Outlook:
    """Return the outlook that an event describes. A cause that only a later release knows counts as a migration."""
    is_paced, is_final = event.get("paced") is True, event.get("final")
    if is_final is None:
        is_final = is_paced or event["reason"] in _FINAL_IN_0_11
    if (move := event.get("move")) is None:
        return Outlook(None, is_final, is_paced)
    cause = move["cause"] if move["cause"] in _CAUSES else MoveCause.MIGRATION
    return moving(cause, move["node"], move.get("public_address"), is_final)
