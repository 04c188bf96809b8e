"""Writes the data directory of a new cluster that starts from existing state: a restore, recovery or upgrade."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftstore.config import ClusterConfig
from raftstore.members import LEARNER, VOTER, MapEntry, pack_map_entry
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState
from raftstore.raft.journal import NEW_MAP
from raftstore.storage.store import Store
from raftstore.storage.values import HardState, Limits
from raftstore.system.disk import Disk

Entropy = Callable[[int], bytes]


@contextmanager
def open_new_store(
    disk: Disk, place: str, config: ClusterConfig, node_id: str, wall_ms: int, entropy: Entropy = os.urandom
) -> Iterator[tuple[Store, int]]:
    """Set up a data directory, and yield it with its store id. Everything written is durable on exit."""
    store, new = Store.open(
        disk,
        place,
        cluster=config.cluster,
        node_id=node_id,
        strategy=config.strategy,
        limits=Limits(segment_bytes=config.storage.wal_segment_bytes),
        entropy=entropy,
        wall_ms=wall_ms,
    )
    try:
        yield store, new.store_id
        store.close()
    finally:
        store.abandon()


def write_founder(
    disk: Disk,
    place: str,
    config: ClusterConfig,
    node_id: str,
    machine: StateMachine,
    end: tuple[int, int],
    asked_by: str,
    wall_ms: int,
    *,
    leads_at_once: bool = False,
    entropy: Entropy = os.urandom,
) -> int:
    """Create a data directory whose snapshot holds `machine` as of the index and term `end`. Returns its store id.

    The machine's cluster map has no seats. The entry after the snapshot gives this directory its seat, and makes the
    machine write the audit event `Restored`. If that entry holds the first version of the map, the node must bootstrap
    the cluster before it may lead. With `leads_at_once` it holds the second version.
    """
    index, term = end
    seatless = machine.cluster_map
    member = None if seatless is None else seatless.member(node_id)
    assert seatless is not None and member is not None
    with open_new_store(disk, place, config, node_id, wall_ms, entropy) as (store, store_id):
        store.set_hard_state(HardState(term, None))
        writer = store.begin_snapshot(index, term)
        for chunk in FrozenState(machine).chunks():
            writer.write(chunk)
        store.install_snapshot(writer.commit())
        role = VOTER if member.role == LEARNER else member.role
        seated = seatless.with_member(member._replace(role=role, store_id=store_id))
        first = seated if leads_at_once else seated._replace(version=1)
        entry = MapEntry(machine.clock_ms, wall_ms, asked_by, first)
        store.append([(NEW_MAP + pack_map_entry(entry), index + 1, term)])
    return store_id
