"""The settings that all nodes share change in the cluster map, and not in cluster.conf."""

import asyncio
from pathlib import Path

import pytest

from raftstore.config import ClusterConfig
from raftstore.local import LocalNode
from raftstore.members import ClusterMap
from raftstore.node.node import Node
from raftstore.node.runtime import Runtime
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until
from tests.support.virtual_cluster import BINDING, World, make_config, requests_of

SLOW = {
    "election_timeout_min_ms": 3_000,
    "election_timeout_max_ms": 6_000,
    "heartbeat_interval_ms": 1_000,
    "lease_ttl_ms": 12_000,
}
FAST = SLOW | {"election_timeout_min_ms": 300, "election_timeout_max_ms": 600, "heartbeat_interval_ms": 75}


def changed(world: World, **timing: int) -> ClusterMap:
    """Have the leader change shared settings, and return the new map once all nodes have applied it."""
    leader = world.nodes[world.leader or ""]
    now = leader.cor.replica.machine.cluster_map
    assert now is not None
    wanted = now.with_settings({f"timing.{name}": value for name, value in timing.items()})
    answers: list[str | None] = []
    leader.cor.membership.request(wanted, "an operator", answers.append)
    assert answers == [None]
    assert world.run_until(lambda: all(n.cor.replica.machine.cluster_map == wanted for n in world.nodes.values()))
    return wanted


def test_reads_stay_linearizable_while_the_election_timeout_is_lowered() -> None:
    """The others may elect a new leader early now. So the old one must not rely on their previous, longer promise."""
    world = World(7, config=make_config(timing=SLOW))
    world.start_all()
    world.wait_ready()
    leader = world.nodes[world.leader or ""]
    session = leader.do(requests_of(world).create("s", BINDING, None, None, None)).record
    assert session is not None
    assert world.run_until(leader.cor.may_read_now)
    changed(world, **FAST)
    world.run(500)  # Each of the others hears from the leader again, and uses the shorter timeout from then on.
    world.cut([leader.node_id], notice_ms=10_000)
    others = [node for node in world.nodes.values() if node is not leader]
    in_ms = SLOW["election_timeout_min_ms"]
    assert world.run_until(lambda: any(node.cor.raft.is_leader_ready for node in others), in_ms)
    ended = others[0].do(requests_of(world).terminate("s", session.state_version, "POLICY", True, None))
    assert ended.reason is None
    assert not leader.cor.may_read_now(), "it would show the terminated session as living"


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(("before", "after"), [(SLOW, FAST), (FAST, SLOW)])
def test_changing_other_timeouts_interrupts_nothing(before: dict[str, int], after: dict[str, int], seed: int) -> None:
    """The next heartbeat comes early enough both for nodes with the new timeouts and for the others."""
    world = World(seed, config=make_config(timing=before))
    world.start_all()
    world.wait_ready()
    world.run(137 * seed)
    nodes = [node.cor for node in world.nodes.values()]
    term = nodes[0].raft.term
    changed(world, **after)
    assert not world.run_until(lambda: any(node.why_refused() is not None for node in nodes), 2_000)
    assert {node.raft.term for node in nodes} == {term}


def test_an_edited_file_changes_no_shared_setting() -> None:
    """Otherwise nodes would disagree about timeouts while they are restarted one after the other."""
    world = World(7, config=make_config(timing=SLOW))
    world.start_all()
    world.wait_ready()
    node = world.nodes["vpn-1"]
    node.crash()
    node.config = make_config()
    node.restart()
    assert node.cor.file_config.timing.election_timeout_min_ms < SLOW["election_timeout_min_ms"]
    assert node.cor.config.timing.election_timeout_min_ms == SLOW["election_timeout_min_ms"]


async def test_a_follower_gets_entries_that_are_larger_than_the_lowered_limits_allow(tmp_path: Path) -> None:
    """Nodes still read, send and store such entries, although they can no longer be proposed."""
    ports = free_ports(3)
    nodes = [{"id": f"vpn-{i}", "peer": f"127.0.0.1:{port}"} for i, port in enumerate(ports, 1)]

    def config(limits: dict[str, int], storage: dict[str, int]) -> ClusterConfig:
        data = {"cluster": "c", "node": nodes, "limits": limits, "storage": {"disk_free_min_bytes": 0, **storage}}
        return ClusterConfig.from_dict(data, base_dir=tmp_path)

    large = config({"entry_bytes_max": 4 << 20}, {"wal_segment_bytes": 16 << 20})
    small = config({"entry_bytes_max": 4_096, "send_queue_bytes_max": 65_536}, {"wal_segment_bytes": 1 << 20})
    one, two, three = await started(large, *large.node_ids)
    await three.stop()
    leader = await the_leader(one, two)
    index = leader.core.raft.propose(bytes(6 << 20))
    assert index is not None
    leader.core.ask_step()
    await until(lambda: all(runtime_of(node).core.raft.last_applied >= index for node in (one, two)))
    await one.stop()
    await two.stop()
    again = await started(small, *small.node_ids)  # vpn-3 lacks the large entry and is ready only when it has it.
    assert all(runtime_of(node).core.raft.last_applied >= index for node in again)
    # The nodes apply entries one after another.
    await until(lambda: len({runtime_of(node).machine.head for node in again}) == 1)
    for node in again:
        await node.stop()


async def started(config: ClusterConfig, *node_ids: str) -> list[Node]:
    """Start these nodes on this loop, and wait until all serve."""
    nodes = [LocalNode(config, node_id, insecure=True, own_thread=False) for node_id in node_ids]
    await asyncio.gather(*(node.start(wait_ms=20_000) for node in nodes))
    return nodes


def runtime_of(node: Node) -> Runtime:
    return node._runtime


async def the_leader(*nodes: Node) -> Runtime:
    """Wait until one of them leads and can propose."""
    await until(lambda: any(runtime_of(node).core.raft.is_leader_ready for node in nodes))
    return next(runtime_of(node) for node in nodes if runtime_of(node).core.raft.is_leader_ready)
