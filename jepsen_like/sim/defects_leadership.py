"""Defects in the rules for who leads in the mode `floating`. Each has a schedule of its name."""

from __future__ import annotations

from jepsen_like.sim.defects import Defect, attribute
from raftstore.store.core.leadership import Leadership

LEADERSHIP_MUTANTS: dict[str, Defect] = {
    "leader-abandons-the-holder": Defect(
        "A leader that cannot reach a living holder of the virtual IP keeps the leadership.",
        "needless_end",
        attribute(Leadership, "_rescue", lambda _: lambda self, cluster_map, holder, now_ns: None),
    ),
    "leadership-stays-behind": Defect(
        "The leadership does not follow the virtual IP.",
        "needless_end",
        attribute(Leadership, "_follow", lambda _: lambda self, holder, now_ns: None),
    ),
}
