"""Records when a session with the policy "terminate" loses its owner. `checkers/lost_owners.py` checks the rest.

Lease renewals produce no audit event, so only an observer of every log entry can see that a lease expired. This
observer reads the leases and the timestamp of each entry, and ignores the product's own conclusions about a loss.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from jepsen_like.checkers.lost_owners import RECOVERED_LOSS
from jepsen_like.checkers.trail import is_transition
from jepsen_like.sim.patching import patched
from raftstore.manage.backup import saving
from raftstore.ownership import StateMachine
from raftstore.ownership.events import Event, event_as_dict
from raftstore.ownership.records import TERMINATED
from raftstore.storage.values import Entry

ENDS_A_LEASE = ("NodeLeft", "LeaseEndedEarly")


class Holding(NamedTuple):
    """The owner, epoch and version of a live session."""

    owner: str
    epoch: int
    version: int


class Losses:
    """Follows the log of one cluster, starting from the state after its first entry."""

    def __init__(self, machine: StateMachine, record: Callable[..., object], kind: str = "owner_lost") -> None:
        self._record = record
        self._kind = kind
        self._holdings = {
            one.session_id: Holding(one.owner, one.epoch, one.state_version)
            for one in sorted(machine.sessions.values())
            if one.policy == "terminate" and one.state != TERMINATED
        }
        self._remember(machine)

    def _remember(self, machine: StateMachine) -> None:
        self._index, self._clock_ms = machine.index, machine.clock_ms
        self._ends_ms = {name: max(node.lease_until_ms, node.fence_until_ms) for name, node in machine.nodes.items()}

    def applied(self, machine: StateMachine, events: Sequence[Event]) -> None:
        """Process the entry that a replica has just applied, unless another replica applied it first."""
        if machine.index <= self._index:
            return
        lines = [event_as_dict(event) for event in events]
        # After a full cluster outage, every lease that was still valid restarts.
        now_ms = self._clock_ms if any(line["event"] == "ClockResumed" for line in lines) else machine.clock_ms
        for node_id, end_ms in self._ends_ms.items():
            if end_ms <= now_ms:
                self._lose(node_id, machine)
        for line in lines:
            if line["event"] in ENDS_A_LEASE:
                node_id = line["detail"] or line["node"]
                if machine.nodes[node_id].fence_until_ms <= machine.clock_ms:
                    self._lose(node_id, machine)
            elif is_transition(line):
                session_id = line["session_id"]
                self._holdings.pop(session_id, None)
                if line["to_state"] != "TERMINATED" and _has_policy_terminate(machine, session_id):
                    self._holdings[session_id] = Holding(line["owner"], line["epoch"], line["state_version"])
        self._remember(machine)

    def _lose(self, node_id: str, machine: StateMachine) -> None:
        members = [] if machine.cluster_map is None else list(machine.cluster_map.node_ids)
        entry = {"index": machine.index, "members": members}
        for session_id, holding in self._holdings.items():
            if holding.owner == node_id:
                value = {"epoch": holding.epoch, "state_version": holding.version, **entry}
                self._record("observer", "info", self._kind, key=session_id, value=value, node=node_id)


def observing_recovery(record: Callable[..., object]) -> AbstractContextManager[None]:
    """Record the losses in the log that `raftstore recover` applies. Its last entries may be uncommitted."""
    apply_all = saving._apply_all

    def apply_and_observe(machine: StateMachine, entries: list[Entry], trail: Any = None) -> tuple[int, int] | None:
        losses = Losses(machine, record, RECOVERED_LOSS)
        append = trail.append

        def observe(index: int, first_number: int, events: list[Event], head: bytes) -> None:
            losses.applied(machine, events)
            append(index, first_number, events, head)

        with patched(trail, "append", observe):
            return apply_all(machine, entries, trail)

    return patched(saving, "_apply_all", apply_and_observe)


def _has_policy_terminate(machine: StateMachine, session_id: str) -> bool:
    record = machine.sessions.get(session_id)
    return record is not None and record.policy == "terminate"
