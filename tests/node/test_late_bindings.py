"""A binding is undone late, after a newer one has replaced it. Tested on whole clusters in virtual time."""

from types import SimpleNamespace

from raftstore.core.proposals import Answer, Ticket
from raftstore.node.runtime import Runtime
from tests.support.virtual_cluster import BINDING, VirtualNode, World, ready_world, requests_of


def bound(world: World, node: VirtualNode) -> None:
    assert node.do(requests_of(world).create("s", BINDING, None, None, None)).reason is None


def test_a_late_binding_that_was_replaced_meanwhile_takes_nothing_from_the_newer_one() -> None:
    """The embedding program decides late. By then another caller has bound the session, knows it, and keeps it."""
    world = ready_world(8)
    node = world.nodes["vpn-1"]
    bound(world, node)
    late = node.record("s")
    assert node.do(requests_of(world).reattach("s", 1, BINDING, None, None)).reason is None
    node.cor.replica.detach(late)
    assert node.owns("s")
    world.run(500)
    assert node.owns("s") and node.record("s").state_version == 2


def test_undoing_the_binding_of_a_caller_that_left_never_drops_a_later_one_silently() -> None:
    """The node notices late that a caller has left. If it then undoes a newer binding too, it notifies its owner."""
    world = ready_world(8)
    node = world.nodes["vpn-1"]
    bound(world, node)
    left = Ticket(requests_of(world).reattach("s", 1, BINDING, None, None))
    left.answer = node.do(left.request)
    assert node.do(requests_of(world).reattach("s", 2, BINDING, None, None)).reason is None
    fenced: list[tuple[str, int]] = []
    runtime = SimpleNamespace(
        core=node.cor,
        machine=node.cor.replica.machine,
        node_id="vpn-1",
        incarnation=node.cor.incarnation,
        fenced=lambda lost, _reason: fenced.extend(lost),
        committed_late=lambda _seq, _record: None,
    )
    Runtime.caller_left(runtime, left)  # type: ignore[arg-type]
    assert isinstance(left.answer, Answer) and not node.owns("s") and fenced == [("s", 1)]
