"""Defects in the refusal of a second process with a member's id."""

from jepsen_like.sim.patching import Defect, attribute, edit
from raftstore.core.core import Core
from raftstore.transport.hello import why_duplicate

CLONE_MUTANTS: dict[str, Defect] = {
    "copy-admitted": Defect(
        "A node admits a second process with a member's id, although the original answers at its address.",
        "clone",
        edit(why_duplicate, "hello.incarnation in answers", "True"),
    ),
    "refused-copy-keeps-running": Defect(
        "A process that is refused as a duplicate keeps dialing, and gets in at the original's next restart.",
        "clone",
        attribute(Core, "refused_as_duplicate", lambda _: lambda self, peer_id, detail, evidence: None),
    ),
    "restart-taken-for-a-copy": Defect(
        "A node refuses a member's new process, although that process itself answers at the member's address.",
        "node_failed",
        edit(why_duplicate, " or hello.incarnation in answers", ""),
    ),
}
