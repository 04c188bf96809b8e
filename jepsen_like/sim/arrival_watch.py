"""Checks during the run that `on_arrival` gets each session that waits for it.

A session may have begun to wait while no server with that callback was there. The check applies only while one is, the
node is healthy, and it has no other arrival in progress.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from jepsen_like.sim.host_program import Server
from jepsen_like.sim.host_watch import POLL_NS, HostWatch
from jepsen_like.sim.process import Process
from jepsen_like.sim.virtual_time import MS
from jepsen_like.sim.world import World
from raftstore import SessionState
from raftstore.protocol.ops import HANDLES_LEVEL
from raftstore.store.ownership import SessionRecord

OFFER_MAX_NS = 1_000 * MS
# For these reasons a session loses its binding although its client may still be connected. FAILOVER is left out: a
# login or reconnect that times out halfway leaves it behind, and that client retries from its new address.
CLIENT_MAY_STAY = (
    *("WORKER_LOST", "LEASE_LAPSED", "AUTOMATIC_FAILOVER"),
    *("FREEZE_TIMEOUT", "RESUME_TIMEOUT", "OWNER_RESTARTED", "MOVE_REFUSED"),
)


class ArrivalWatch:
    """Watches the sessions with these ids. `servers` returns the servers that are alive."""

    def __init__(
        self, world: World, nodes: HostWatch, servers: Callable[[], Sequence[Server]], session_ids: Sequence[str]
    ) -> None:
        self._world = world
        self._nodes = nodes
        self._servers = servers
        self._session_ids = session_ids
        self._waiting_since: dict[tuple[str, str, int], int] = {}  # by process, session and version
        world.later(POLL_NS, self._poll)

    def _poll(self) -> None:
        now = self._world.scheduler.now
        previous, self._waiting_since = self._waiting_since, {}
        for process in filter(self._could_offer, self._world.serving()):
            for record in self._waiting_at(process):
                key = (process.name, record.session_id, record.state_version)
                self._waiting_since[key] = previous.get(key, now)
                if now - self._waiting_since[key] >= OFFER_MAX_NS:
                    what = f"{record.session_id} ({record.reason or 'bound'}) waits at {process.name}"
                    self._world.violation("arrivals", f"{what}, and is not offered to on_arrival")
        self._world.later(POLL_NS, self._poll)

    def _servers_at(self, process: Process) -> list[Server]:
        return [server for server in self._servers() if server.process is process]

    def _could_offer(self, process: Process) -> bool:
        since, cluster_map = self._world.scheduler.now - POLL_NS, process.core.replica.machine.cluster_map
        if cluster_map is None or cluster_map.level < HANDLES_LEVEL or not self._nodes.is_good_since(process, since):
            return False
        has_taker = any(server.takes_arrivals_since(since) for server in self._servers_at(process))
        arrivals = process.runtime.bindings.arrivals
        return has_taker and arrivals._offered.is_idle and not arrivals._refused

    def _waiting_at(self, process: Process) -> list[SessionRecord]:
        records = filter(None, map(process.core.replica.machine.sessions.get, self._session_ids))
        return [record for record in records if record.owner == process.node_id and self._waits(process, record)]

    def _waits(self, process: Process, record: SessionRecord) -> bool:
        """Whether the session lacks a handle, and no release is in the way."""
        session_id, bindings = record.session_id, process.runtime.bindings
        is_unreleased = bindings.unreleased.must_release(session_id)
        if bindings.writes.is_leaving(session_id) and not process.core.raft.has_quorum:
            return False  # The program has closed its handle, and the detach waits for a majority.
        if record.state == SessionState.ATTACHED:
            return process.node.owns(session_id) and bindings.current(session_id) is None and not is_unreleased
        is_vetoed = is_unreleased and any(session_id in one.failed_releases for one in self._servers_at(process))
        is_left = record.state == SessionState.RECOVERING and record.reason in CLIENT_MAY_STAY
        return is_left and record.binding is not None and not is_vetoed
