"""Defects that let a handle and a caller of `promise` get in each other's way."""

from jepsen_like.sim.patching import Defect, attribute, edit
from raftstore.node.serving.promises import Promises

PROMISE_MUTANTS: dict[str, Defect] = {
    "handle-ignores-a-promise": Defect(
        "A handle begins while a `promise` for its session is still valid.",
        "promise",
        attribute(Promises, "is_running", lambda _: lambda self, session_id: False),
    ),
    "promise-ignores-a-handle": Defect(
        "A node gives a `promise` for a session that has a handle.",
        "promise",
        edit(Promises.make, "owns and not self.is_unreleased(session_id)", "session_id not in self.withheld"),
    ),
    "promises-starve-a-handle": Defect(
        "A node goes on giving promises for a session whose handle waits for the last one.",
        "promise",
        edit(Promises.make, "session_id in self.withheld or ", ""),
    ),
}
