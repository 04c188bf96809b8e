"""Watches the sessions that a process has released for other nodes, and records each such offer.

An offer is open for as long as the process's replica shows its version. That is tracked here, and not read from the
node's own table. Faults may keep a release open for any time, so `../ending.py` requires that it closes after them.

The history gets this event, which also names the `cluster` and the owner's `incarnation`:

    offered   an owner responds that other nodes may take this `state_version`. It has told its program that the
              session ends if the offer `is_for_end`. If a rebind is undecided, `rebind_in_flight_ms` is its age.
              `op_timeout_ms` is the owner's setting.
"""

import math
from typing import Any

from jepsen_like.sim.machine.virtual_time import MS
from raftstore import IS_COMPILED
from raftstore.core.proposals import Ticket
from raftstore.node.serving.departures import Act, Departure
from raftstore.protocol import ops

OPEN_MAX_NS = 10_000_000_000  # No schedule keeps an owner from its leader for this long.


class Offers:
    """Those of one process, whose node has just opened."""

    def __init__(self, process: Any) -> None:
        self._process = process
        self._world = process.world
        self._versions: dict[str, int] = {}
        core, hand_overs = process.core, process.runtime.hand_overs
        self._offer, hand_overs._offer = hand_overs._offer, self._record_offer
        self._join, hand_overs._join = hand_overs._join, self._count_join
        if not IS_COMPILED:  # A compiled core cannot be patched.
            self._submit, core.submit = core.submit, self._check_proposal

    def unclosed(self) -> set[str]:
        """Return the sessions that are offered, or that the node's own tables say it is releasing or giving up.

        Other checks excuse a session for as long as those tables list it.
        """
        runtime = self._process.runtime
        leaving = (departure.session_id for departure in runtime.departures)
        return {*filter(self._is_open, self._versions), *leaving, *runtime.owned.giving_up()}

    def _record_offer(self, departure: Departure, version: int) -> None:
        self._offer(departure, version)
        process, session_id = self._process, departure.session_id
        self._versions[session_id] = version
        self._world.later(OPEN_MAX_NS, self._check_closed, session_id, version)
        self._world.reached["session offered"] += 1
        value = {
            "cluster": process.core.raft.cluster_id,
            "incarnation": f"{process.runtime.incarnation:016x}",
            "state_version": version,
            "is_for_end": departure.end_reason is not None,
            "rebind_in_flight_ms": self._rebind_in_flight_ms(session_id),
            "op_timeout_ms": process.runtime.config.timing.op_timeout_ms,
        }
        self._world.record("observer", "info", "offered", key=session_id, value=value, node=process.node_id)

    def _rebind_in_flight_ms(self, session_id: str) -> int | None:
        runtime = self._process.runtime
        for ticket in runtime.registry.pending_writes.in_flight(session_id):
            if ticket.request.op is ops.rebind and ticket.answer is None:
                age_ns: int = runtime.clock.now_ns() - ticket.begun_ns
                return math.ceil(age_ns / MS)
        return None

    def _count_join(self, *arguments: Any) -> None:
        self._world.reached["release shared"] += 1
        self._join(*arguments)

    def _is_open(self, session_id: str | None) -> bool:
        record = self._process.core.replica.machine.sessions.get(session_id or "")
        return record is not None and record.state_version == self._versions.get(record.session_id)

    def _check_proposal(self, ticket: Ticket) -> Any:
        request, name = ticket.request, self._process.name
        self._check_agreement(request.session_id)
        if request.op is ops.keep:
            self._world.reached["release kept"] += 1
        elif (request.binds or request.op is ops.rebind) and self._is_open(request.session_id):
            self._world.violation("open_release", f"{name} voids its release of {request.session_id} with a binding")
        elif request.op is ops.leave and self._is_undisturbed:
            for session_id in filter(self._is_open, self._versions):
                self._world.violation("open_release", f"{name} leaves while another node may be taking {session_id}")
        return self._submit(ticket)

    def _check_agreement(self, session_id: str | None) -> None:
        """Require that the session's departures, the owned set and the offers that were sent say the same."""
        runtime, name = self._process.runtime, self._process.name
        if runtime.departures.forbidding(session_id, Act.SERVE) and not runtime.owned.is_giving_up(session_id):
            self._world.violation("open_release", f"{name} could serve {session_id} during its departure")
        if self._is_open(session_id) and runtime.departures.allows(session_id, Act.WRITE):
            self._world.violation("open_release", f"{name} has forgotten its offer of {session_id}")

    def _check_closed(self, session_id: str, version: int) -> None:
        is_same = self._versions[session_id] == version
        if is_same and self._is_undisturbed and not self._process.life.is_dead and self._is_open(session_id):
            self._world.violation("open_release", f"{self._process.name} has still not kept {session_id}")

    @property
    def _is_undisturbed(self) -> bool:
        """Whether the run has no random faults, which could keep a release open for any time."""
        return not self._world.plan.faults and not self._world.is_ending
