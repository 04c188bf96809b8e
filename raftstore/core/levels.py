"""Raises the protocol level, without an operator.

**Below `LEVEL_SERVED`** a node replays its log by the old rules, replicates and votes, but takes no lease. It accepts
no request without one, so no feature has to check for a lower level. The stored data must open, so a leader raises such
a level at once. It waits for no absent member, and checks no setting.

**A connected member that is held below that level prevents this,** because the rise would shut it out, and only such
nodes serve so far. This node then names that member, and leaves elections to the others. It leads only if they ask it
to, or if none of them can win, and then it hands over to one that has a lease. Refusing to lead at all would stop the
cluster: this node's log may be the only complete one, and a witness keeps asking the same member to take over.

**From `LEVEL_SERVED` on** the leader proposes the next level as soon as every member is up to date, and has announced
that level on its current connection. An operator holds a node back with `HOLD_VARIABLE`, which lowers what the
node announces.

A rise changes no seat and no lease, so it cannot create two owners. A member may lack the new level, if it was absent
or has just been rolled back. Its peers then refuse it, and its lease expires like that of any partitioned node. If
such a member is elected while only the former leader has the rise in its log, that leader is the one left out. It
rejoins once the member is upgraded, or another node leads.
"""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from raftstore.errors import ConfigError
from raftstore.members import HOLD_VARIABLE, LEVEL_SERVED, ClusterMap, why_not_level
from raftstore.system.wording import listed
from raftstore.version import OLDEST_SUPPORTED

if TYPE_CHECKING:
    from raftstore.core.core import Core

log = logging.getLogger("raftstore.node")

ASKED_BY = "the upgrade"  # for the audit trail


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
        self._named: list[str] = []  # the held members that the log has named

    def held_members(self) -> list[str]:
        """Return the connected members that keep the cluster below `LEVEL_SERVED`."""
        core = self._core
        now = core.journal.map
        if now is None or now.level >= LEVEL_SERVED:
            return []
        return [
            node_id for node_id in now.node_ids if node_id in core.levels and core.levels[node_id][1] < LEVEL_SERVED
        ]

    def tick(self) -> None:
        """Stand back for held members, or propose the next level if this node leads."""
        core = self._core
        held = self.held_members()
        core.raft.stands_back = bool(held)
        if held and held != self._named:
            log.warning("%s", self.why_not_served())
        self._named = held
        if not held and core.raft.leader_id == core.node_id:
            self._propose_if_due()

    def why_not_served(self) -> str | None:
        """Return why this node takes no lease at its cluster's level, or None if the level is high enough."""
        core = self._core
        level = core.journal.level
        if level >= LEVEL_SERVED:
            return None
        waiting = f"{core.node_id} serves only from protocol level {LEVEL_SERVED} on"
        if held := listed(self.held_members()):
            remedy = f"restart {held} with release {OLDEST_SUPPORTED} or later, and without {HOLD_VARIABLE}"
            return f"{waiting}, but the cluster is held at level {level} by {held}; {remedy}"
        return f"{waiting}, and is waiting for the leader to raise level {level}; `raftstore status` says what it needs"

    def _propose_if_due(self) -> None:
        membership = self._core.membership
        now = self._core.journal.map
        if now is not None and (level := self._next_level(now)) is not None and membership.may_propose():
            membership.propose(now.with_level(level), ASKED_BY)

    def _next_level(self, now: ClusterMap) -> int | None:
        """Return the level to which the leader should raise this map now, or None."""
        core = self._core
        if now.level < LEVEL_SERVED:
            # A leader that has just been cut off hears no held member, and would refuse them all once they are back.
            return LEVEL_SERVED if core.raft.sees_majority() else None
        if why_not_level(now.level + 1, now.node_ids, core.levels) is not None:
            return None
        # A connection outlives a machine that has lost power, and such a member may come back with an older release.
        answering = {node_id for node_id, _ in core.raft.caught_up()}
        return now.level + 1 if answering.issuperset(now.node_ids) else None
