"""A cluster that starts from a snapshot: who may lead it, and when."""

from raftstore.members import MapEntry, pack_map_entry
from raftstore.raft.journal import NEW_MAP
from tests.support.raft_cluster import Cluster, first_map


def put_back(cluster: Cluster, node_id: str, *, version: int = 1, cluster_id: str = "d" * 32) -> None:
    """Give a member the directory that `raftstore snapshot restore` makes, or `recover` with version 2."""
    storage = cluster.new_storage()
    nobody = tuple(member._replace(store_id=0) for member in first_map(cluster.ids).members)
    seatless = first_map(cluster.ids)._replace(cluster_id=cluster_id, members=nobody)
    mine = seatless.member(node_id)._replace(store_id=storage.store_id)
    first = seatless.with_member(mine)._replace(version=version)
    storage.save(10, 3, [[1, b"kept"]], seatless, lambda: None)
    storage.sync()
    storage.log, storage.term = [(NEW_MAP + pack_map_entry(MapEntry(0, 0, "a test", first)), 11, 3)], 3
    cluster.restart(node_id, connect=False)
    cluster[node_id].storage = storage
    cluster[node_id].start()


def test_a_restored_node_leads_when_all_others_know_its_cluster() -> None:
    """Its id need not be the smallest. Nodes that store the first map must not campaign with their empty logs."""
    cluster = Cluster(new=True)
    put_back(cluster, "b")
    cluster.connect("a", "b")
    cluster.run_ms(5_000)
    assert cluster.leaders() == []
    cluster.connect_all()
    cluster.run_until(lambda: len(cluster["c"].raft.seats) == 3)
    assert cluster.leaders() == ["b"]
    cluster.commit(b"new")
    assert [cluster.payloads(node) for node in cluster.ids] == [[b"kept", b"new"]] * 3


def test_no_node_leads_if_two_nodes_were_restored() -> None:
    """Otherwise each would have a cluster with owners of its own."""
    cluster = Cluster(new=True)
    put_back(cluster, "a")
    put_back(cluster, "b", cluster_id="e" * 32)
    cluster.connect_all()
    cluster.run_ms(5_000)
    assert cluster.leaders() == []


def test_a_recovered_node_leads_alone_and_replicates_to_the_others() -> None:
    """An operator has declared the others gone. They come back with empty directories, one by one."""
    cluster = Cluster(new=True)
    put_back(cluster, "c", version=2)
    cluster.elect()
    cluster.connect("a", "c")
    cluster.propose(cluster["c"], b"lone")  # It needs no answer, because no other node has a seat.
    cluster.run_until(lambda: len(cluster["a"].raft.seats) == 2)
    cluster.connect_all()
    cluster.run_until(lambda: len(cluster["b"].raft.seats) == 3)
    cluster.restart("c")
    cluster.commit(b"new")
    assert [cluster.payloads(node) for node in cluster.ids] == [[b"kept", b"lone", b"new"]] * 3
