"""Defects that keep a release open after a fault."""

from jepsen_like.sim.patching import Defect, edit
from raftstore.node.moves.hand_over import HandOvers
from raftstore.node.serving.departures import Departures

OPEN_RELEASE_MUTANTS: dict[str, Defect] = {
    "keep-tried-once": Defect(
        "An owner that has no leader when its offer times out never keeps the session.",
        "open_release",
        edit(HandOvers._keep, "await asyncio.sleep(KEEP_AGAIN_S)", "return"),
    ),
    "kept-session-stays-given-up": Defect(
        "An owner keeps a session that nobody has taken, but never acts for it again.",
        "open_release",
        edit(Departures.finish, "if has_begun:", "if has_begun and departure.offer is None:"),
    ),
}
