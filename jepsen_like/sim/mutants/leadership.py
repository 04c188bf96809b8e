"""Defects in leader placement in the `floating` mode. Each has a schedule of the same name."""

from jepsen_like.sim.patching import Defect, attribute
from raftstore.core.leadership import Leadership

LEADERSHIP_MUTANTS: dict[str, Defect] = {
    "leader-abandons-the-holder": Defect(
        "A leader that cannot reach a live holder of the virtual IP does not give up leadership.",
        "needless_end",
        attribute(Leadership, "_rescue", lambda _: lambda self, cluster_map, holder, now_ns: None),
    ),
    "leadership-stays-behind": Defect(
        "Leadership does not follow the virtual IP.",
        "needless_end",
        attribute(Leadership, "_follow", lambda _: lambda self, holder, now_ns: None),
    ),
}
