"""Defects in the notices that a drain gives."""

from jepsen_like.sim.patching import Defect, attribute, edit
from raftstore.node.handles.application import HandleApplication
from raftstore.node.moves.drain import Drain
from raftstore.node.moves.hand_over import HandOvers
from raftstore.node.moves.notices import Notices

_IS_LATE = "now_s >= notice.deadline"
_RELEASE = "yield from runtime.releaser.release(departure, self._explain(departure))"
_NO_RELEASE_AFTER_A_NOTICE = f"""handles = runtime.application.handles
notice = handles.notice_ms(session_id) and handles.notice_of(session_id)
if notice and notice.node_id == departure.requester:
    self._departures.advance(departure, Phase.HANDING_OVER)
else:
    {_RELEASE}"""

NOTICE_MUTANTS: dict[str, Defect] = {
    "notice-ends-the-handle": Defect(
        "A node ends a handle when it gives the notice.",
        "notices",
        edit(
            HandleApplication.give_notice,
            "entry.notice = notice",
            'entry.notice = notice\nself._registry.end(session_id, "MOVED")',
        ),
    ),
    "notice-counts-as-a-release": Defect(
        "The announced node may take a session whose handle is still live at its owner.",
        "dual_owner",
        edit(HandOvers._release, _RELEASE, _NO_RELEASE_AFTER_A_NOTICE),
    ),
    "notice-pins-the-handle": Defect(
        "A handle that has had a notice stays live, also when its client has arrived at the announced node.",
        "handles",
        edit(
            HandleApplication.give_notice,
            "entry.notice = notice",
            "entry.notice = notice\nentry.handle._owns = entry.handle._end = lambda *_: True",
        ),
    ),
    "drain-gives-no-notice": Defect(
        "A drain moves a session whose host wants a notice, and gives none.",
        "notices",
        attribute(Notices, "is_owed", lambda _: lambda self, session_id: False),
    ),
    "drain-ignores-the-deadline": Defect(
        "A drain moves a session right after its notice.",
        "notices",
        edit(Notices._look_at_running, _IS_LATE, "True"),
    ),
    "drain-waits-for-on-notice": Defect(
        "A drain outlasts the deadline while an `on_notice` hangs.",
        "notices",
        edit(Notices._look_at_running, _IS_LATE, f"({_IS_LATE} and not self._runtime.dispatcher._calls._running)"),
    ),
    "drain-waits-for-those-that-left": Defect(
        "A drain waits for each deadline, although all clients have left.",
        "notices",
        edit(Notices._look_at_running, " or self._has_left(session_id)", ""),
    ),
    "drain-ignores-the-announced-node": Defect(
        "A forced move chooses its target anew.",
        "notices",
        edit(Notices.target_of, "notice is not None and notice.node_id in targets.weights", "False"),
    ),
    "new-handle-gets-no-notice": Defect(
        "A handle that opens during its session's grace period hears nothing.",
        "notices",
        edit(Notices._is_outdated, "heard is None or", "heard is not None and"),
    ),
    "notice-sticks-to-a-lost-node": Defect(
        "Clients are not sent elsewhere when the announced node takes no sessions any more.",
        "notices",
        edit(Notices._is_outdated, "notice.node_id not in targets.weights or ", ""),
    ),
    "second-giver-extends-the-deadline": Defect(
        "A worker's stop repeats a drain's notice with a later deadline.",
        "notices",
        edit(Notices._give, "min(deadline, heard.deadline)", "deadline"),
    ),
    "stop-waits-for-notices-in-vain": Defect(
        "A stop waits for the deadlines, although it has lost the majority.",
        "notices",
        edit(Drain._why_aborted, "self._is_stopping and self._notices.is_used", "False"),
    ),
}
