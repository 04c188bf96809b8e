"""How the leader handles the cluster maps that operators propose."""

from dataclasses import replace

from raftstore.config import ClusterConfig
from raftstore.core.membership import BUSY, REQUESTS_MAX
from raftstore.members import WITNESS, ClusterMap, KnownMap, Member
from tests.support.virtual_cluster import World, asked, make_config, ready_world, requests_of

NOBODYS = 1 << 40  # the number of a data directory that does not exist


def present_map(world: World) -> ClusterMap:
    found = world.nodes["vpn-1"].cor.journal.map
    assert found is not None
    return found


def test_any_node_forwards_a_change_to_the_leader() -> None:
    """It is in effect when all nodes have applied it."""
    world = ready_world(3)
    for number, node_id in enumerate(world.nodes, 1):
        wanted = present_map(world).with_settings({"sessions.sessions_max": number})
        while (answer := asked(world, node_id, wanted)) == BUSY:
            world.run(10)
        assert answer is None
        assert world.run_until(lambda wanted=wanted: present_map(world) == wanted)


def test_only_the_leader_grants_and_removes_votes() -> None:
    """Only the leader knows whether a directory has caught up and whether its state is correct."""
    world = ready_world(4)
    now = present_map(world)
    stolen = now.members[2]._replace(store_id=NOBODYS)
    for wanted in (now.with_member(stolen), now.with_member(Member("vpn-9", "h:1", store_id=NOBODYS))):
        for node_id in world.nodes:
            assert "only the leader may assign votes" in str(asked(world, node_id, wanted))
    assert present_map(world) == now


def test_a_limit_below_the_number_of_live_sessions_is_refused() -> None:
    """A typo would otherwise lock every new client out."""
    world = ready_world(6)
    for name in ("a", "b"):
        assert world.nodes["vpn-1"].do(requests_of(world).create(name, None, None, None, None)).reason is None
    for most in (1, 2):
        wanted = present_map(world).with_settings({"sessions.sessions_max": most})
        assert "2 sessions are live" in str(asked(world, "vpn-2", wanted))
    assert asked(world, "vpn-2", present_map(world).with_settings({"sessions.sessions_max": 3})) is None


def test_an_unreachable_address_is_refused() -> None:
    """The command line checks addresses, but other programs can submit any map to the HTTP API."""
    world = ready_world(9)
    taken = present_map(world).members[1].address
    for address, problem in {"10.0.0.9": "the address of vpn-9", "": "of vpn-9", taken: "vpn-2 and vpn-9"}.items():
        assert problem in str(asked(world, "vpn-2", present_map(world).with_member(Member("vpn-9", address))))


def test_a_removed_node_disappears_when_its_lease_has_ended() -> None:
    """Otherwise `status` and alerts would show it as down until the next change of the map."""
    world = ready_world(4)
    removed = next(node_id for node_id in world.nodes if node_id != world.leader)
    machine = world.nodes[world.leader or ""].cor.replica.machine
    while (answer := asked(world, world.leader or "", present_map(world).without_member(removed))) == BUSY:
        world.run(10)
    assert answer is None and removed in machine.nodes
    assert world.run_until(lambda: removed not in machine.nodes, 5_000)


def test_a_node_that_was_forgotten_while_it_was_cut_off_starts_over() -> None:
    """It was removed and added again. The cluster would never grant it a lease, so its process exits.

    Its caller's operation was committed, but the snapshot no longer shows that. So the caller must not get a refusal.
    """
    world = ready_world(2)
    node = next(node for node in world.nodes.values() if node.node_id != world.leader)
    leader = world.nodes[world.leader or ""]
    member = present_map(world).member(node.node_id)
    assert member is not None
    caller = node.submit(requests_of(world).change_table(0, [("name", b"value")], 60_000))
    assert world.run_until(lambda: leader.cor.replica.machine.table.version == 1)
    world.cut([node.node_id])
    while asked(world, leader.node_id, leader.cor.journal.map.without_member(node.node_id)) == BUSY:
        world.run(10)
    assert world.run_until(lambda: node.node_id not in leader.cor.replica.machine.nodes, 5_000)
    while asked(world, leader.node_id, leader.cor.journal.map.with_member(member._replace(store_id=0))) == BUSY:
        world.run(10)
    for other in world.nodes.values():
        other.disk.write_snapshot(0)
    world.run(100)
    world.heal()
    assert world.run_until(lambda: caller.answer is not None)
    assert caller.answer is not None and not caller.answer.decided
    assert node.failed is not None and node.failed.startswith("NODE_REMOVED")
    node.crash()
    node.restart()
    world.wait_ready()


def test_requests_that_no_leader_answers_are_forgotten() -> None:
    """Otherwise the node would soon stop accepting them."""
    world = ready_world(5)
    node = next(node for node in world.nodes.values() if node.node_id != world.leader)
    wanted = present_map(world).with_settings({"sessions.sessions_max": 77})
    leader = world.nodes[world.leader or ""]
    world.cut([leader.node_id], notice_ms=50)
    answers: list[str | None] = []
    for _ in range(REQUESTS_MAX + 1):
        node.cor.membership.request(wanted, "a test", answers.append)
    node.cor.ask_step()
    assert answers == [BUSY]
    assert world.run_until(lambda: world.leader not in (None, leader.node_id))
    assert world.run_until(lambda: asked(world, node.node_id, wanted) != BUSY)
    assert world.run_until(lambda: node.cor.journal.map == wanted)


def with_witness(config: ClusterConfig) -> ClusterConfig:
    """The same cluster, in which vpn-3 votes and owns no sessions."""
    nodes = [replace(node, role=WITNESS, weight=0) if node.id == "vpn-3" else node for node in config.nodes]
    return replace(config, nodes=tuple(nodes))


def test_the_refusal_of_a_witness_does_not_repeat_its_name() -> None:
    config = with_witness(make_config(3))
    world = World(7, config=replace(config, nodes=(*config.nodes[:2], replace(config.nodes[2], id="witness"))))
    world.start_all()
    core = world.nodes["witness"].cor
    assert world.run_until(lambda: core.raft.has_quorum and core.is_witness)
    assert "witness only votes and owns no sessions, so ask another node" in str(core.why_refused())


def test_a_witness_hands_the_leadership_to_a_node_that_has_caught_up() -> None:
    """Another node responds too, but is busy loading a snapshot. A transfer to it would stall the cluster."""
    world = World(7, config=with_witness(make_config(3)))
    behind, ready, witness = world.nodes.values()
    world.start_all()
    assert world.run_until(lambda: ready.cor.why_refused() is None and world.leader != witness.node_id)
    behind.crash()
    assert world.run_until(lambda: world.leader == ready.node_id and ready.cor.why_refused() is None)
    for name in ("a", "b"):
        assert ready.do(requests_of(world).create(name, None, None, None, None)).reason is None
    for node in (ready, witness):
        node.disk.write_snapshot(0)
    world.run(50)
    loading = []
    behind.disk.install = lambda snapshot, done: loading.append(snapshot)  # type: ignore[method-assign]
    behind.restart()
    assert world.run_until(lambda: bool(loading))
    assert ready.cor.raft.transfer_leadership(witness.node_id)
    ready.cor.ask_step()
    assert world.run_until(lambda: world.leader == witness.node_id)
    assert world.run_until(lambda: world.leader == ready.node_id, 1_000)


def test_a_node_names_its_cluster_when_the_first_map_is_on_its_disk() -> None:
    """The first leader starts when all others know the cluster. After a crash they must still know it."""
    world = World(8)
    slow = world.nodes["vpn-2"]
    slow.sync_ms = 200
    world.start_all()
    assert world.run_until(lambda: slow.cor.journal.map is not None)
    assert slow.cor.known_map() == KnownMap()
    assert world.run_until(lambda: slow.cor.known_map().cluster_id != "")
    assert slow.cor.journal.durable_index > 0
