"""Each step of a migration is a transition of its own, and after a failure no session stays stuck."""

import pytest

from raftstore.errors import Rejected
from raftstore.node.moves.migration import migrate
from raftstore.protocol import ops
from raftstore.types import Reason, SessionState
from tests.node.stepped_node import SteppedNode
from tests.support.node_parts import ME


async def test_a_migration_is_a_freeze_and_a_transfer() -> None:
    """Afterwards the target owns the session, which is still frozen, in the next epoch."""
    node = SteppedNode()
    node.create("s")
    moved = await migrate(node, node.requests, "s", 1, "vpn-2", "MIGRATION", None)
    assert node.kinds == ["freeze", "transfer"]
    assert node.begun == ["transfer"]  # Only the freeze may fail with an answer that nothing was changed.
    assert (moved.owner, moved.epoch, moved.state_version, moved.state) == ("vpn-2", 2, 3, SessionState.FROZEN)
    assert not node.rig.owned.owns("s")


async def test_a_refused_transfer_leaves_the_session_thawed_here() -> None:
    """The target began to drain after the freeze. The caller gets the reason and the current session."""
    node = SteppedNode()
    node.create("s")
    node.before["transfer"] = [("vpn-2", ops.drain)]
    with pytest.raises(Rejected) as refused:
        await migrate(node, node.requests, "s", 1, "vpn-2", "MIGRATION", None)
    assert refused.value.reason is Reason.NODE_DRAINING
    assert node.begun == ["transfer", "thaw"]
    assert refused.value.session is not None and refused.value.session.state is SessionState.RECOVERING
    assert node.rig.record("s").state == SessionState.RECOVERING and node.rig.record("s").owner == ME


async def test_a_refused_freeze_changes_nothing() -> None:
    """The node does not try a transfer. The session keeps its binding, but the node no longer acts for it."""
    node = SteppedNode()
    node.create("s")
    with pytest.raises(Rejected):
        await migrate(node, node.requests, "s", 7, "vpn-2", "MIGRATION", None)
    assert node.kinds == ["freeze"] and node.rig.record("s").state_version == 1
