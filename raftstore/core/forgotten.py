"""Stops a node whose leader lacks committed entries, so that its log, which may be their last copy, stays intact.

That happens when a majority starts from old copies of its disks, as after virtual machines are restored from backups.
Those nodes elect a leader, and the node with the newest copy has to choose between its log and theirs.

**The proof** is an entry of the leader that contradicts one that this node knows to be committed
(raftstore/raft/replication.py). The commit index is not stored, but the log and the audit trail show a lower bound
(`proven_commit`). All that concerns only this log and this cluster. An empty directory proves nothing, and a restored
cluster has another id, so neither can raise a false alarm.

Stopping grants nothing, so it is safe at any time. A mark keeps the node from starting again, because a later leader
might send a snapshot, in which the contradiction no longer shows. The node also tells its peers, because `raftstore
status` can no longer ask it.

**What it cannot see.** The log proves the commit of all but its last four entries, and the audit trail of those up to
its newest event. A node has no proof, and follows the leader, if the leader has compacted its log beyond those entries
and sends a snapshot. If the old copies have repeated the node's last term, it may notice only a different state
(`agreement.py`).
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftstore.core import leader
from raftstore.ownership.batches import decode_batch
from raftstore.raft.journal import REGULAR, HardenedJournal
from raftstore.storage import markers

if TYPE_CHECKING:
    from raftstore.core.core import Core


def proven_commit(journal: HardenedJournal, audited: tuple[int, int | None] = (0, None)) -> int:
    """Return an entry up to which this log is certainly committed, without asking any other node.

    `audited` is the log index and the wall time of the audit trail's newest event. Only committed entries have events.
    The time tells that entry from another one at its index, because the trail may have outlived an earlier log.
    """
    index, wall_ms = audited
    if journal.base_index < index <= journal.last_index:
        command = journal[index - journal.base_index][0]
        batch = decode_batch(command[1:]) if command[:1] == REGULAR else None
        if batch is not None and batch[1] == wall_ms:
            return max(index, _proven_by_the_log(journal))
    return _proven_by_the_log(journal)


def _proven_by_the_log(journal: HardenedJournal) -> int:
    """A leader proposes a batch only when it has applied all but the last few entries, in every release."""
    for position in range(len(journal) - 1, 0, -1):
        command, index, _ = journal[position]
        if command[:1] == REGULAR:
            return max(journal.base_index, int(index) - leader.ENTRIES_IN_FLIGHT_MAX)
    return journal.base_index


class ForgottenCommits:
    """What this node and its peers have found out about forgotten entries. Only the node's event loop uses it."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.mark: Callable[[str], None] = lambda text: None  # keeps this node from starting again
        self.keepers: dict[str, int] = {}  # the peers that have stopped to keep such entries, and their incarnations

    def stop(self, proof: str) -> None:
        """Stop this node permanently, even across restarts, and tell its peers why."""
        core = self._core
        directory = str(core.file_config.node(core.node_id).data_dir)
        detail = f"{proof}; {markers.remedy_for_forgotten(directory)}"
        core.run_and_send(lambda: self.mark(detail))
        core.run_and_send(lambda: core.exchange.broadcast({"type": "keeps_commits", "incarnation": core.incarnation}))
        core.fail(markers.COMMITS_FORGOTTEN, detail)

    def peer_stopped(self, peer_id: str, incarnation: int) -> None:
        """Record that a peer has stopped, because it has committed entries that its leader lacks."""
        self.keepers[peer_id] = incarnation
        self._core.observer.report(
            "PEER_KEEPS_COMMITS",
            f"{peer_id} has stopped, because it has committed entries that this cluster has forgotten; its log says "
            "how to get them back with `raftstore recover`",
        )

    def peer_connected(self, peer_id: str, incarnation: int) -> None:
        """Forget that a peer has stopped once a new process of it connects, because an operator has decided then."""
        if self.keepers.get(peer_id) != incarnation:
            self.keepers.pop(peer_id, None)
