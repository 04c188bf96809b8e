"""Creates the files that a converted node starts with."""

import os

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.manage.data_directory import open_new_store, write_founder
from raftstore.manage.upgrade.old_directory import OldDirectory
from raftstore.members import LEVEL_MIN
from raftstore.ownership import StateMachine
from raftstore.ownership.nodes import rearm
from raftstore.ownership.records import TERMINATED, Remembered, acts_until_ms, lease_length_ms, params_of
from raftstore.ownership.sweep import MOVE_REFUSED
from raftstore.storage.converted import as_converted
from raftstore.storage.values import HardState
from raftstore.system.disk import Disk


def make_follower(disk: Disk, place: str, config: ClusterConfig, node: NodeConfig, wall_ms: int) -> int:
    """Create an empty data directory, whose node gets the state from the founder. Returns its store id."""
    with open_new_store(disk, place, config, node.id, wall_ms) as (store, store_id):
        store.set_hard_state(HardState(0, None))
    return store_id


def make_founder(
    disk: Disk, place: str, config: ClusterConfig, old: OldDirectory, state: StateMachine, who: str, wall_ms: int
) -> int:
    """Create the data directory of the node that bootstraps the cluster with `state`. Returns its store id."""
    members = (old.node.id,) if config.is_sticky else config.node_ids
    machine = StateMachine()
    machine.cluster_map = config.first_map(as_converted(os.urandom(16).hex()), LEVEL_MIN, dict.fromkeys(members, 0))
    machine.params = params_of(machine.cluster_map)
    machine.index = state.index
    machine.head = state.head
    machine.event_seq = state.event_seq
    machine.floor = state.floor
    _carry_time_and_nodes(state, machine, wall_ms)
    _carry_sessions(state, machine)
    term, index = old.last
    asked_by = f"{who}, from entry {index} with chain head {machine.head.hex()} of data format 1"
    return write_founder(disk, place, config, old.node.id, machine, (index, term), asked_by, wall_ms)


def _carry_time_and_nodes(state: StateMachine, machine: StateMachine, wall_ms: int) -> None:
    """Resume cluster time as after any restart of all nodes, and let every unexpired lease run in full again."""
    stopped_ms = max(0, wall_ms - state.last_wall_ms) if state.last_wall_ms else 0
    machine.clock_ms = state.clock_ms + min(stopped_ms, int(state.params["clock_resume_max_ms"]))
    machine.nodes.update(state.nodes)
    machine.remembered.update((node_id, Remembered()) for node_id in state.nodes)
    lease_ms = max(lease_length_ms(state.params), lease_length_ms(machine.params))
    rearm(machine.nodes, state.clock_ms, machine.clock_ms, lease_ms)


def _carry_sessions(state: StateMachine, machine: StateMachine) -> None:
    forget_at_ms = machine.clock_ms + int(machine.params["tombstone_keep_ms"])
    for record in state.sessions.values():
        if record.state == TERMINATED:  # Data format 1 kept it forever. Its time as a tombstone starts now.
            fence_until_ms = acts_until_ms(machine.nodes.get(record.owner))
            record = record._replace(expires_at_ms=forget_at_ms, fence_until_ms=fence_until_ms)
        elif record.reason == MOVE_REFUSED:  # Only the current machine gives a thawed session a reason.
            record = record._replace(reason=None)
        machine.sessions.add((record,))
        machine.tally.add(record, 1)
