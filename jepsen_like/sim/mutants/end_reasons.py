"""Defects in what a handle says about its end, and in the handles that a host shows."""

from jepsen_like.sim.patching import Defect, edit
from raftstore.host import end_reasons, live_handles
from raftstore.node.handles.login import Login
from raftstore.node.moves.hand_over import HandOvers
from raftstore.node.serving.releaser import Releaser

END_REASON_MUTANTS: dict[str, Defect] = {
    "login-called-a-roam": Defect(
        "A handle ends with `MOVED` when another device logs in at another node.",
        "handles",
        edit(Login.attempt, ", is_login=True", ""),
    ),
    "move-names-the-owner": Defect(
        "A handle names its own node as the one where its session goes.",
        "handles",
        edit(HandOvers._explain, '"ROAM", roamer,', '"ROAM", self._runtime.node_id,'),
    ),
    "migration-called-a-drain": Defect(
        "A handle reports a drain when an operator migrates its session.",
        "handles",
        edit(Releaser._moving, "cause.name", '"DRAIN"'),
    ),
    "end-is-not-final": Defect(
        "`on_release` cannot tell that the owner is about to end the life.",
        "handles",
        edit(Releaser._outlook_of, "FINAL if cause is Cause.END else LIVES_ON", "LIVES_ON"),
    ),
    "worker-mistakes-the-cause": Defect(
        "A worker's handle reports another cause of its move than the node has sent.",
        "handles",
        edit(end_reasons.outlook_in, "in _CAUSES", "not in _CAUSES"),
    ),
    "handles-shows-the-ended": Defect(
        "`host.handles` still has a handle that has stopped being live.",
        "handles",
        edit(live_handles._is_shown, " and bool(keeper.handle)", ""),
    ),
    "handles-shows-the-unseen": Defect(
        "`host.handles` has a handle before the program has been given it.",
        "handles",
        edit(live_handles._is_shown, "keeper.handle._is_given and ", ""),
    ),
}
