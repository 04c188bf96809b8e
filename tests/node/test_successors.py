"""Which nodes get the sessions of another one."""

from raftstore.members import Member
from raftstore.node.moves.successors import successors
from tests.node.stepped_node import SteppedNode


def test_successors_are_chosen_by_weight_among_the_nodes_that_can_have_sessions() -> None:
    """A node of weight 0 gets none, unless there is no other one."""
    node = SteppedNode()
    members = [Member("vpn-1", "a:1", weight=0), Member("vpn-2", "a:2", weight=1), Member("vpn-3", "a:3", weight=9)]
    node.rig.configure(members=members)
    chosen = [successors(node).preferred_node(f"s{i}") for i in range(200)]
    assert chosen.count("vpn-1") == 0 < chosen.count("vpn-2") < chosen.count("vpn-3") / 4
    node.dead = {"vpn-2", "vpn-3"}
    assert successors(node).preferred_node("s1") == "vpn-1" and not successors(node, without="vpn-1").weights
