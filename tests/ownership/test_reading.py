"""What can be read from the machine: its nodes, and why it would refuse a reattach."""

from raftstore.protocol import ops
from raftstore.types import Reason, SessionState

B1 = ("t1", "udp", "198.51.100.7:51820")


def test_nodes_are_shown_with_leases_and_counts(driver):
    """Shows which nodes have left, and how many sessions each node owns."""
    driver.session("transferred")
    driver.session("attached", "t")
    driver.do("c", ops.leave)
    nodes, tally = driver.machine.nodes, driver.machine.tally
    assert [node_id for node_id, node in nodes.items() if node.left] == ["c"]
    assert (tally.owned, tally.attached) == ({"a": 1, "b": 1}, {"a": 1})
    assert nodes["a"].lease_until_ms == 4_030


def test_explain_predicts_the_answer_to_a_reattach(driver):
    """`explain` gives the reason that the machine gives when the node really asks."""
    driver.session("attached")
    driver.session("frozen", "f")
    driver.session("terminated", "t")
    driver.do("b", ops.join, inc=222)
    cases = (("s", "a", 101), ("s", "c", 303), ("s", "b", 202), ("f", "a", 101), ("t", "a", 101), ("none", "a", 101))
    for session_id, actor, inc in cases:
        explanation = driver.machine.explain(session_id, actor, inc, driver.now_ms)
        record = driver.machine.sessions.get(session_id)
        answer, _ = driver.do(actor, ops.reattach, session_id, record.state_version if record else 1, B1, inc=inc)
        assert answer == str(explanation or "OK")
    assert driver.machine.explain("s", "a", 101, driver.now_ms + 10_000) is Reason.NODE_NOT_LIVE
    assert driver.machine.explain("s", "nobody", 1, driver.now_ms) is Reason.NODE_NOT_LIVE


def test_a_terminated_session_is_still_known(driver):
    driver.session("terminated")
    assert driver.machine.sessions.get("s").state == SessionState.TERMINATED
