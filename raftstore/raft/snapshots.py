"""Sends a whole snapshot to a follower that is too far behind for the log.

The leader sends a snapshot file in chunks. Each chunk carries its offset in the file, and the follower responds with
how much it has, so an interrupted transfer resumes where it left off. The chunks are as small as the link requires
(pacing.py).

The follower writes the chunks to a file of its own. When it has all of them, it compares the checksum, makes the file
durable, and restores the state from it. Only then does it acknowledge the snapshot. A corrupted transfer thus changes
nothing, and an acknowledged snapshot survives a crash.

A follower is never rolled back. If it knows that everything in a snapshot is already committed, it responds that it has
these entries, and does not install the snapshot (H20 in docs/internals/divergence.md).
"""

from collections.abc import Callable
from typing import Protocol

from raftstore.members import ClusterMap
from raftstore.raft.journal import DiskState
from raftstore.raft.messages import Message
from raftstore.raft.pysyncobj_adapter import InvariantViolation
from raftstore.raft.reads import Reads
from raftstore.raft.replication import PROBE, SNAPSHOT, Progress
from raftstore.storage.values import SnapshotInfo


class SnapshotStore(Protocol):
    """What the Raft node needs from storage to send and receive snapshots. The event loop calls these methods."""

    def latest(self) -> SnapshotInfo | None:
        """Return the newest snapshot that is on disk, or None."""

    def read(self, snapshot: SnapshotInfo, offset: int, size: int) -> bytes:
        """Return a chunk of a snapshot, or no bytes if the file has been deleted in the meantime."""

    def receive(self, snapshot: SnapshotInfo, offset: int, data: bytes) -> int:
        """Store a chunk of an incoming snapshot. Returns how many contiguous bytes have been received so far."""

    def install(self, snapshot: SnapshotInfo, done: Callable[[ClusterMap | None], None]) -> None:
        """Check the received snapshot, make it durable and restore the state from it. Another thread does the work.

        Calls `done` on the event loop afterwards, with the snapshot's cluster map, or with None if the
        snapshot was damaged.
        """


class Snapshots(Reads):
    """The layer of the Raft node that sends and installs snapshots."""

    def _prepare_snapshots(self, snapshots: SnapshotStore) -> None:
        self._snapshots = snapshots
        self._sending: dict[str, SnapshotInfo] = {}  # the last snapshot that was sent to each follower
        self.snapshots_installed = 0

    # --- leader ------------------------------------------------------------------------------------------
    def _send_snapshot(self, peer: str, progress: Progress) -> None:
        """Send the next chunks, as many as the window allows."""
        if not progress.snapshot_index:
            self._begin_snapshot(peer, progress)
        snapshot = self._sending[peer]
        pacer = progress.pacer
        now = self.clock.now_ns()
        if progress.snapshot_sent == progress.snapshot_acked:
            progress.moved_ns = now
        elif progress.is_lost(now, self.timing.election_timeout_max_ns):
            progress.snapshot_sent = progress.snapshot_acked
            progress.moved_ns = now
            pacer.start_over()
        chunk_bytes = min(self.timing.snapshot_chunk_bytes, self.timing.append_bytes_max)
        window_bytes = self.timing.snapshot_window_chunks * chunk_bytes
        end = min(snapshot.size_bytes, progress.snapshot_acked + window_bytes)
        while progress.snapshot_sent < end and pacer.has_room:
            data = self._snapshots.read(snapshot, progress.snapshot_sent, min(chunk_bytes, pacer.piece_bytes))
            if not data:
                progress.snapshot_index = 0  # The file has been deleted. The next step starts on the newest snapshot.
                return
            file = {"index": snapshot.index, "snapshot_term": snapshot.term, "sha256": snapshot.sha256}
            piece = {"size": snapshot.size_bytes, "offset": progress.snapshot_sent, "data": data}
            self._send(peer, "install_snapshot", probe=self._probe, sent_ns=now, **file, **piece)
            progress.snapshot_sent += len(data)
            pacer.sent(len(data), now)

    def _begin_snapshot(self, peer: str, progress: Progress) -> None:
        """Choose the snapshot to send.

        The leader continues with the snapshot that it started, as long as its log still has the entries that follow. If
        it switched to each newer snapshot, a transfer that takes longer than the interval between snapshots would never
        finish. Its second choice is the one that another follower is getting, because storage keeps only the file that
        it read last open. That file stays readable after newer snapshots have replaced it.
        """
        receivers = [other for other in self._progress if self._is_receiving(other)]
        begun = (self._sending.get(follower) for follower in (peer, *receivers))
        chosen = next((snapshot for snapshot in begun if self._can_continue(snapshot)), self._snapshots.latest())
        if chosen is None:
            raise InvariantViolation("the beginning of the log was deleted, but there is no snapshot that replaces it")
        self._sending[peer] = chosen
        progress.snapshot_index = chosen.index
        progress.snapshot_sent = progress.snapshot_acked = 0

    def _is_receiving(self, peer: str) -> bool:
        return self._progress[peer].state == SNAPSHOT and self.is_connected(peer)

    def _can_continue(self, snapshot: SnapshotInfo | None) -> bool:
        """Whether the file is still readable, and the log still has the entries that follow it."""
        if snapshot is None or snapshot.index < self.journal.base_index:
            return False
        return bool(self._snapshots.read(snapshot, 0, 1))

    def _on_snapshot_response(self, peer: str, message: Message, now: int) -> None:
        progress = self._hear(peer, message, now)
        if progress is None:
            return
        if message["match"]:
            progress.accept(min(message["match"], self.journal.last_index), now)
            self._advance_commit()
            return
        if message["index"] != progress.snapshot_index:
            return
        if message["offset"] > progress.snapshot_acked:
            progress.moved_ns = now
        # The follower may have less than before, because it had to start over. Chunks that it did not accept are resent
        # only after a delay. Otherwise a follower that cannot accept anything would be flooded.
        progress.snapshot_acked = message["offset"]
        progress.snapshot_sent = max(progress.snapshot_sent, message["offset"])

    # --- follower ----------------------------------------------------------------------------------------
    def _on_install_snapshot(self, peer: str, message: Message, now: int) -> None:
        if not self._follow(peer, message["term"], now):
            self._answer_snapshot(peer, message, match=0, offset=0)
            return
        if self.is_installing or self.journal.disk >= DiskState.STALLED:
            return  # The leader will resend the chunk.
        self._check_leaders_entry(message["index"], message["snapshot_term"])
        if message["index"] <= self.commit_index:
            # This log holds everything up to its commit index, and so does every leader (Raft paper, section 5.4.3).
            # The logs therefore match up to there, and the leader can continue with entries.
            self._answer_snapshot(peer, message, match=self.commit_index, offset=0)
            return
        snapshot = SnapshotInfo(message["index"], message["snapshot_term"], message["size"], message["sha256"])
        held = self._snapshots.receive(snapshot, message["offset"], message["data"])
        if held < snapshot.size_bytes:
            self._answer_snapshot(peer, message, match=0, offset=held)
            return
        self.is_installing = True
        self.journal.submit()  # Storage must have the same log as this node before it replaces it.
        self._snapshots.install(snapshot, lambda found: self._on_installed(peer, message, snapshot, found))

    def _on_installed(self, peer: str, message: Message, snapshot: SnapshotInfo, found: ClusterMap | None) -> None:
        self.is_installing = False
        if found is None:
            return  # Storage has discarded the damaged chunks, so the leader starts over with the first one.
        if self.journal.term_at(snapshot.index) == snapshot.term:
            # The log holds the last entry of the snapshot, so it matches the leader's log up to there. What follows
            # must stay, because this node may have acknowledged it (H6b).
            self.journal.compact(snapshot.index)
        else:
            self.journal.reset(snapshot.index, snapshot.term, found)
        self._set_commit(snapshot.index)
        self.last_applied = snapshot.index
        self.snapshots_installed += 1
        self._reset_election_deadline(self.clock.now_ns())
        if message["term"] == self.term and self.leader_id == peer:
            self._answer_snapshot(peer, message, match=snapshot.index, offset=snapshot.size_bytes)

    def _answer_snapshot(self, peer: str, message: Message, *, match: int, offset: int) -> None:
        self._answer(peer, "snapshot_response", message, index=message["index"], match=match, offset=offset)

    # --- own snapshots --------------------------------------------------------------------------------------
    def base_for_transfers(self, base: int, bytes_max: int) -> int:
        """Return how far the log may be compacted: up to `base`, or less while a follower catches up by a snapshot.

        That follower needs the entries after its snapshot. Without them it would need the next snapshot, and over a
        slow link that would never end. At most `bytes_max` of entries before `base` are kept for it.
        """
        needed = [
            max(progress.snapshot_index, progress.match)
            for peer, progress in self._progress.items()
            if progress.snapshot_index and self.is_connected(peer)
        ]
        if not needed:
            return base
        lowest = self.journal.base_that_keeps(base, entries_max=base, bytes_max=bytes_max)
        return min([base, *(index for index in needed if index >= lowest)])

    def compact(self, index: int) -> None:
        """Remove the entries up to `index` from the log in memory. A durable snapshot must cover them."""
        latest = self._snapshots.latest()
        if latest is None or latest.index < index or index > self.last_applied:
            raise InvariantViolation(
                f"the log would be compacted through entry {index}, but no snapshot on disk covers it"
            )
        self.journal.compact(index)

    def _restart_probes(self, peer: str) -> None:
        """Start over with this follower, because everything that was in flight to it is lost."""
        progress = self._progress.get(peer)
        if progress is not None:
            progress.state = PROBE
            progress.snapshot_index = 0
            progress.relink(self.peers[peer].store_id)
            progress.votes = self._is_seated(peer)
