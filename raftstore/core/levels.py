"""Raises the protocol level, without an operator.

**Below `LEVEL_SERVED`** a node replays its log by the old rules, replicates and votes, but takes no lease. It accepts
no request without one, so no feature has to check for a lower level. The stored data must open, so a leader raises such
a level at once. It waits for no absent member, and checks no setting. A leader of the last release does not do that
unprompted, so its followers ask it, and it agrees once all members are connected.

**Above it** the leader proposes the next level as soon as every member is up to date, and has announced that level on
its current connection. An operator holds a node back with `HOLD_VARIABLE`, which lowers what the node announces.

A rise changes no seat and no lease, so it cannot create two owners. A member may lack the new level, if it was absent
or has just been rolled back. Its peers then refuse it, and its lease expires like that of any partitioned node. If
such a member is elected while only the former leader has the rise in its log, that leader is the one left out. It
rejoins once the member is upgraded, or another node leads.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from raftstore.errors import ConfigError
from raftstore.members import HOLD_VARIABLE, LEVEL_SERVED, ClusterMap, why_not_level

if TYPE_CHECKING:
    from raftstore.core.core import Core

ASKED_BY = "the upgrade"  # for the audit trail
ASK_AGAIN_NS = 250_000_000  # how often a follower asks its leader for `LEVEL_SERVED`


def read_hold(variables: Mapping[str, str]) -> int | None:
    """Return the level at which these environment variables hold a node, or None. Raises ConfigError."""
    text = variables.get(HOLD_VARIABLE, "").strip()
    if not text:
        return None
    try:
        level = int(text)
    except ValueError:
        level = None
    if level is None or level < LEVEL_SERVED:
        raise ConfigError(
            f"{HOLD_VARIABLE}: {text!r} is not a protocol level at which a node can serve. Use {LEVEL_SERVED} or a "
            "higher number, or unset the variable."
        )
    return level


class LevelRise:
    """One node's part in raising the level. Only the node's event loop uses it."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._ask_again_ns = 0
        self._refusal: str | None = None  # the leader's answer to the last request

    def tick(self) -> None:
        """Propose the next level if this node leads, or ask for `LEVEL_SERVED` if it follows."""
        core = self._core
        if core.raft.leader_id == core.node_id:
            self._propose_if_due()
        elif core.journal.level < LEVEL_SERVED:
            self._ask_leader()

    def why_not_served(self) -> str | None:
        """Return why this node takes no lease at its cluster's level, or None if the level is high enough."""
        core = self._core
        if core.journal.level >= LEVEL_SERVED:
            return None
        waiting = f"{core.node_id} is waiting for protocol level {LEVEL_SERVED}"
        if self._refusal is None or core.raft.leader_id == core.node_id:
            return waiting
        return f"{waiting}, which a leader of this release sets at once; the current leader refuses: {self._refusal}"

    def _propose_if_due(self) -> None:
        membership = self._core.membership
        now = self._core.journal.map
        if now is not None and (level := self._next_level(now)) is not None and membership.may_propose():
            membership.propose(now.with_level(level), ASKED_BY)

    def _next_level(self, now: ClusterMap) -> int | None:
        """Return the level to which the leader should raise this map now, or None."""
        core = self._core
        if now.level < LEVEL_SERVED:
            return LEVEL_SERVED
        if why_not_level(now.level + 1, now.node_ids, core.levels) is not None:
            return None
        # A connection outlives a machine that has lost power, and such a member may come back with an older release.
        answering = {node_id for node_id, _ in core.raft.caught_up()}
        return now.level + 1 if answering.issuperset(now.node_ids) else None

    def _ask_leader(self) -> None:
        core = self._core
        now_ns = core.clock.now_ns()
        # The newest map in the log may never be committed, and its changes must not come back with the request.
        applied = core.replica.machine.cluster_map
        if applied is not None and core.raft.leader_id is not None and now_ns >= self._ask_again_ns:
            self._ask_again_ns = now_ns + ASK_AGAIN_NS
            core.membership.request(applied.with_level(LEVEL_SERVED), ASKED_BY, self._answered)

    def _answered(self, refusal: str | None) -> None:
        self._refusal = refusal
