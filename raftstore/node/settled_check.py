"""Says when a node that has started has reached the voters that run, so that an update can wait for that.

Being ready is not enough for that. Two new nodes can each dial the other's previous address, which a name server has
cached. Both reach the third node, so both are ready, but stopping that one would leave no majority.

So a node has *settled* once it is ready, has its seat, and is connected to each voter that runs. A lease shows that a
voter runs, and a ready node has a current view of the leases. A witness has none, so it is awaited for a limited time.

Afterwards only readiness counts. Otherwise one node's failure would make its peers look unready until its lease ends.

A node also settles while another one is down, so this does not show that the cluster can spare a node. The check grants
nothing, and no part of the node acts on it.
"""

from raftstore.members import WITNESS, ClusterMap
from raftstore.node import status
from raftstore.node.runtime import Runtime

# How long after its start a node waits for a link to a witness before `/settledz` passes. It outlasts most DNS caches.
WITNESS_WAIT_MS = 180_000

_OF_A_WITNESS = ("serving", "quorum", "caught_up")  # It holds no lease and accepts no operations.

Check = tuple[str, bool, str]


class Settling:
    """The check of one node. Only the node's event loop uses it."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._witness_deadline_ns = runtime.clock.now_ns() + WITNESS_WAIT_MS * 1_000_000
        self._has_passed = False
        self._is_reading = False
        self._has_read = False

    def checks(self, why_not_serving: str | None) -> list[Check]:
        """Return a name, a result and a detail for each check."""
        checks = status.ready(self._runtime, why_not_serving)
        is_witness = self._runtime.core.is_witness
        if is_witness:
            checks = [check for check in checks if check[0] in _OF_A_WITNESS]
        if self._has_passed:
            return checks
        if is_witness:
            checks.append(self._log_check())
        cluster_map = self._runtime.machine.cluster_map
        if cluster_map is None:
            return [*checks, ("seat", False, "this node has no cluster map yet")]
        checks += [self._seat_check(cluster_map), self._links_check(cluster_map)]
        self._has_passed = all(has_passed for _, has_passed, _ in checks)
        return checks

    def _seat_check(self, cluster_map: ClusterMap) -> Check:
        """The seat must be in the applied map, because a newer one may never be committed."""
        raft = self._runtime.core.raft
        member = cluster_map.member(self._runtime.node_id)
        if member is not None and not member.votes:
            return "seat", True, "a learner needs none"
        if member is not None and member.store_id == raft.store_id and raft.has_seat:
            return "seat", True, "ok"
        return "seat", False, "the vote of this data directory does not count yet"

    def _links_check(self, cluster_map: ClusterMap) -> Check:
        runtime = self._runtime
        awaited = (
            member.node_id
            for member in cluster_map.members
            if member.votes and member.node_id != runtime.node_id and self._may_run(member.node_id, member.role)
        )
        missing = [node_id for node_id in awaited if not runtime.core.raft.is_connected(node_id)]
        return "links", not missing, f"not connected to {', '.join(missing)}" if missing else "ok"

    def _may_run(self, node_id: str, role: str) -> bool:
        runtime = self._runtime
        if role == WITNESS:
            return runtime.clock.now_ns() < self._witness_deadline_ns
        node = runtime.machine.nodes.get(node_id)
        return node is not None and not node.left and node.lease_until_ms > runtime.core.cluster_clock.now_ms()

    def _log_check(self) -> Check:
        """A follower does not know how far behind it is, but a read returns only once it has caught up."""
        if not self._has_read and not self._is_reading:
            self._is_reading = self._runtime.core.read(self._read_has_ended) is None
        return "log", self._has_read, "ok" if self._has_read else "the leader has not confirmed that it is current"

    def _read_has_ended(self, is_confirmed: bool) -> None:
        self._is_reading = False
        self._has_read = is_confirmed
