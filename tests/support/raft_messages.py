"""Shorthands for Raft messages, and a single member that receives them."""

from collections.abc import Sequence
from hashlib import sha256
from typing import Any

import msgpack

from raftstore.members import ClusterMap, MapEntry, pack_map_entry
from raftstore.raft.journal import NEW_MAP, Entry
from raftstore.raft.messages import decode, encode
from raftstore.raft.pysyncobj_adapter import LEADER, RaftTiming
from tests.support.memory_storage import MemoryStorage
from tests.support.raft_cluster import TIMING, Cluster, Member, first_map


def entry(index: int, term: int, payload: bytes = b"") -> Entry:
    return (b"\x00" + (payload or b"%d.%d" % (term, index)), index, term)


def map_entry(index: int, term: int, cluster_map: ClusterMap) -> Entry:
    return (NEW_MAP + pack_map_entry(MapEntry(0, 0, "a test", cluster_map)), index, term)


def append(
    term: int, prev: tuple[int, int] = (0, 0), entries: Sequence[Entry] = (), commit: int = 0, sent_ns: int = 0
) -> dict[str, Any]:
    """An append_entries message. `prev` is (index, term)."""
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit,
        "prevLogIdx": prev[0],
        "prevLogTerm": prev[1],
        "entries": list(entries),
        "probe": 1,
        "sent_ns": sent_ns,
    }


def heartbeat(term: int, commit: int = 0, probe: int = 1) -> dict[str, Any]:
    return {
        "type": "heartbeat",
        "term": term,
        "commit_index": commit,
        "probe": probe,
        "sent_ns": 0,
    }


def request_vote(term: int, last: tuple[int, int] = (0, 0), transfer: bool = False) -> dict[str, Any]:
    """A request_vote message. `last` is (index, term)."""
    return {
        "type": "request_vote",
        "term": term,
        "last_log_index": last[0],
        "last_log_term": last[1],
        "transfer": transfer,
    }


def pre_vote(term: int, last: tuple[int, int] = (0, 0), number: int = 1) -> dict[str, Any]:
    return {"type": "pre_vote", "term": term, "last_log_index": last[0], "last_log_term": last[1], "round": number}


def vote(term: int, granted: bool = True) -> dict[str, Any]:
    return {"type": "response_vote", "term": term, "granted": granted, "anchored": True, "cluster_ms": 7}


def ack(term: int, match: int, *, probe: int = 0, sent_ns: int = 0, success: bool = True) -> dict[str, Any]:
    return {
        "type": "next_node_idx",
        "term": term,
        "probe": probe,
        "sent_ns": sent_ns,
        "disk_is_fine": True,
        "success": success,
        "rejected": 0,
        "next_node_idx": match + 1,
    }


def chunks(
    state: list[Any], index: int, term: int = 1, size: int = 10, cluster_map: ClusterMap | None = None
) -> list[dict[str, Any]]:
    """The messages that carry a snapshot of `state`, in chunks of `size` bytes."""
    data = msgpack.packb([cluster_map or first_map("abc"), state])
    return [
        {
            "type": "install_snapshot",
            "term": term,
            "index": index,
            "snapshot_term": term,
            "size": len(data),
            "sha256": sha256(data).digest(),
            "offset": offset,
            "data": data[offset : offset + size],
            "probe": 1,
            "sent_ns": 0,
        }
        for offset in range(0, len(data), size)
    ]


class Alone:
    """One member of a cluster. The test plays its peers."""

    def __init__(
        self, ids: Sequence[str] = ("a", "b", "c"), who: str = "a", seed: int = 1, timing: RaftTiming = TIMING
    ) -> None:
        self.cluster = Cluster(ids, seed=seed, auto_sync=False, timing=timing)
        self.member: Member = self.cluster[who]
        self.raft = self.member.raft
        self.cluster.sent = []
        for other in self.cluster.ids:
            if other != who:
                self.cluster[other].paused_until = 1 << 62  # They are linked but stay silent.

    def hear(self, peer: str, message: dict[str, Any]) -> list[dict[str, Any]]:
        """Deliver a message, let the disk finish, and return the messages that the member sends."""
        self.take()
        self.hear_only(peer, message)
        self.member.sync()
        return [m for _, _, m in self.take()]

    def hear_only(self, peer: str, message: dict[str, Any]) -> None:
        """Deliver a message without completing any disk job."""
        self.member.clock.ns = self.cluster.now
        self.raft.receive(peer, decode(encode(message)))
        self.member.step()

    def take(self) -> list[tuple[str, str, dict[str, Any]]]:
        sent, self.cluster.sent = self.cluster.sent or [], []
        return [m for m in sent if m[0] == self.member.id]

    def restart(self, **kwargs: Any) -> None:
        self.cluster.restart(self.member.id, **kwargs)
        self.raft = self.member.raft

    def replace_disk(self, peer: str, disk: MemoryStorage | None = None) -> None:
        """Bring another member back with an empty data directory, which has no seat, or with the given one."""
        self.cluster.restart(peer, wiped=disk is None, disk=disk)
        self.cluster[peer].paused_until = 1 << 62

    def lead(self, term: int = 1) -> None:
        """Make the member win the election of `term`."""
        others = [i for i in self.cluster.ids if i != self.member.id]
        while self.raft.term < term:
            self.cluster.now += 700_000_000
            self.member.step()
            answer = {"type": "pre_vote_response", "term": 0, "granted": True, "round": self.raft._pre_vote_round}
            for peer in others[: self.raft.quorum - 1]:
                self.hear(peer, answer)
        for peer in others:
            self.hear(peer, vote(term))
        assert self.raft.role == LEADER, self.cluster.describe()

    def terms(self) -> list[int]:
        """The terms of the entries after the base."""
        return [e[2] for e in self.member.journal[1:]]
