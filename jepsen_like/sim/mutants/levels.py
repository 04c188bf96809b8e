"""Defects in the rise of the protocol level. Each removes one rule of `raftstore/core/levels.py`."""

from typing import Any

from jepsen_like.sim.patching import Defect, Mutant, attribute, edit, several
from raftstore.core import levels
from raftstore.core.core import Core
from raftstore.core.levels import LevelRise
from raftstore.members import changes


def _highest_release(original: Any) -> Any:
    """A level advertised on an earlier connection still counts, although the node may have been rolled back."""

    def peer_connected(self: Any, peer_id: str, hello: Any) -> None:
        original(self, peer_id, hello)
        known = vars(self).setdefault("highest", {})
        known[peer_id] = self.levels[peer_id] = max(self.levels[peer_id], known.get(peer_id, (0, 0)))

    return peer_connected


def _only_connected(original: Any) -> Any:
    return lambda level, node_ids, announced: original(level, announced.keys() & node_ids, announced)


def _waits_for_nobody() -> Mutant:
    return edit(LevelRise._next_level, "answering.issuperset(now.node_ids)", "True")


LEVEL_MUTANTS: dict[str, Defect] = {
    "level-never-rises": Defect(
        "The protocol level stays where it is, although all members have the new release.",
        "level",
        attribute(LevelRise, "tick", lambda _: lambda self: None),
    ),
    "level-rises-past-an-old-member": Defect(
        "A leader raises the level as soon as it has the new release itself.",
        "level",
        edit(LevelRise._next_level, "now.node_ids, core.levels", "[core.node_id], core.levels"),
    ),
    "level-rises-past-an-absent-member": Defect(
        "A leader raises the level when all connected members have the new release.",
        "level",
        several(attribute(levels, "why_not_level", _only_connected), _waits_for_nobody()),
    ),
    "level-rises-past-a-silent-member": Defect(
        "A member still counts as upgraded while the connection to its dead machine stays open.",
        "level",
        _waits_for_nobody(),
    ),
    "level-of-a-former-release": Defect(
        "A member counts as upgraded, although it was rolled back to the old release.",
        "level",
        attribute(Core, "peer_connected", _highest_release),
    ),
    "level-raised-too-early": Defect(
        "A leader grants an operator the next level before all members have the new release.",
        "level",
        attribute(changes, "why_not_level", lambda _: lambda level, node_ids, announced: None),
    ),
}
