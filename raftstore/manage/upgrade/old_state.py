"""A node's state in data format 1, loaded from its snapshot into the current ownership machine."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import msgpack

from raftstore.errors import FormatError
from raftstore.ownership import StateMachine
from raftstore.ownership.records import NodeRecord, Remembered, SessionRecord
from raftstore.ownership.snapshot import REASONS
from raftstore.protocol.formats import FIRST_DATA_FORMAT

HEADER, SESSIONS, RESULTS, TRAILER, PLACEMENT, DEPARTED = range(6)  # the kinds of pieces in a snapshot


@dataclass
class OldState:
    """The machine, and the additional state of a sticky node.

    The *mapping* assigned each session id to one node. It was *settled* once all other nodes had adopted it and handed
    over all the sessions that it assigns to this node.
    """

    machine: StateMachine = field(default_factory=StateMachine)
    mapping_epoch: int = 0
    weights: dict[str, int] = field(default_factory=dict)  # of the mapping; a draining node has 0
    is_settled: bool = True
    departed: dict[str, int] = field(default_factory=dict)  # the last version of each session that went elsewhere

    def adopt(self, epoch: int, nodes: Iterable[tuple[str, int, bool]]) -> None:
        """Adopt a new mapping, which is not settled yet."""
        self.mapping_epoch = epoch
        self.weights = {node_id: 0 if is_draining else weight for node_id, weight, is_draining in nodes}
        self.is_settled = False


def load_state(path: str | None, chunks: Iterable[bytes]) -> OldState:
    """Return the state in the verified chunks of the snapshot `path`. With no chunks, the state is empty."""
    state = OldState()
    for chunk in chunks:
        kind, *fields = msgpack.unpackb(chunk)
        if kind == HEADER:
            _header(str(path), state.machine, fields)
        elif kind == SESSIONS:
            _sessions(state.machine, *fields)
        elif kind == RESULTS:
            _results(state.machine, *fields)
        elif kind == PLACEMENT:
            _placement(state, *fields)
        elif kind == DEPARTED:
            state.departed.update((session_id, version) for session_id, version, _ in fields[0])
    return state


def _header(path: str, machine: StateMachine, fields: list[Any]) -> None:
    _name, version, *rest = fields
    if version != FIRST_DATA_FORMAT:
        problem = f"the snapshot has data format {version}, but its directory has data format {FIRST_DATA_FORMAT}"
        raise FormatError(path, version, f"{problem}; move it away if it comes from another directory")
    index, clock_ms, last_wall_ms, head, event_seq, params, nodes = rest
    machine.index = index
    machine.clock_ms = clock_ms
    machine.last_wall_ms = last_wall_ms
    machine.head = head
    machine.event_seq = event_seq
    machine.params.update(params)
    for node_id, incarnation, lease_until_ms, fence_until_ms, draining, left, old_incarnations, low_seq in nodes:
        record = NodeRecord(
            node_id, incarnation, lease_until_ms, fence_until_ms, draining, left, tuple(old_incarnations)
        )
        machine.nodes[node_id] = record
        machine.remembered[node_id] = Remembered(low_seq)


def _sessions(machine: StateMachine, rows: list[list[Any]]) -> None:
    records = [SessionRecord(*row) for row in rows]  # Current records have more fields, with defaults.
    machine.sessions.add(records)
    for record in records:
        machine.tally.add(record, 1)


def _results(machine: StateMachine, node_id: str, results: list[list[Any]]) -> None:
    """Load the remembered results. Without them, an operation that is in the log twice would take effect twice."""
    for seq, (code, row) in results:
        machine.remembered[node_id].results[seq] = (REASONS[code], None if row is None else SessionRecord(*row))


def _placement(state: OldState, placement: list[Any]) -> None:
    mapping, _store_id, trail, *_ = placement
    epoch, nodes, _sources, _lost = mapping
    state.adopt(epoch, nodes)
    state.is_settled = trail == [mapping]
