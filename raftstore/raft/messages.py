"""The messages that Raft nodes exchange, and when each of them may be sent.

Each entry of `SCHEMAS` is one kind of message with its number and its fields. To change one, add its new form, as
`raftstore/protocol/codec.py` explains. Several fields occur in many messages:

- `term` is the term of the sender.
- `last_log_index` and `last_log_term` identify the last entry of a candidate's log.
- `probe` and `sent_ns` are the round number and the timestamp of a leader's request. The follower echoes both, so the
  leader knows which request was answered and when it was sent.
- `disk_is_fine` says whether the sender could take over as leader.

A received message is checked in two steps. `MessageCodec` checks the type of each field, and `decode` checks whether
the fields make sense together. The Raft node therefore never sees a message that no correct node would send, as far as
the message alone can show it.

A node must never tell others something that it could forget in a crash. Every message of the Raft node passes through
the `Outbox`, so this one place enforces the rule. There are two kinds of messages:

- An acknowledgement or a vote promises that this node has persisted something. It is sent once storage has written
  everything that was submitted before the message.
- The entries and heartbeats of a leader promise nothing about the leader's own log, because the leader counts itself
  only when its own disk has an entry. They wait only for the term and the vote, which are usually already on disk. The
  followers thus write an entry in parallel with the leader. `PROMISES_NO_LOG` lists this kind.

Messages to one peer may be reordered. The Raft node tolerates that, because each response identifies its term and its
request.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from pysyncobj.transport import Transport

from raftstore.members import LEVEL_MIN, read_map_entry
from raftstore.protocol.codec import MalformedMessage, MessageCodec, Schemas, is_bool, is_bytes, is_entries
from raftstore.raft.journal import NEW_MAP, HardenedJournal

# The types of the fields that are not numbers.
CHECKS = {
    "entries": is_entries,
    **dict.fromkeys(("anchored", "disk_is_fine", "granted", "success", "transfer"), is_bool),
    **dict.fromkeys(("data", "entry", "sha256"), is_bytes),
}
SCHEMAS: Schemas = {
    # "Would you vote for me?" The term is the one that the sender would start. `round` matches responses to requests.
    "pre_vote": (1, "term last_log_index last_log_term round"),
    "pre_vote_response": (2, "term granted round"),
    # `transfer` says that the current leader has asked the candidate to take over.
    "request_vote": (3, "term last_log_index last_log_term transfer"),
    # A voter that knows the cluster time is `anchored`, and reports the time to the new leader.
    "response_vote": (4, "term granted anchored cluster_ms"),
    # Entries for the log of a follower, or none. They follow the entry `prevLogIdx`, which has `prevLogTerm`.
    "append_entries": (5, "term commit_index prevLogIdx prevLogTerm entries probe sent_ns"),
    # The response. With `success`, the follower holds everything before `next_node_idx`. Otherwise it lacks the
    # leader's entry `rejected`, which was `prevLogIdx` in the request, and `next_node_idx` is where the leader should
    # continue.
    "next_node_idx": (6, "term probe sent_ns disk_is_fine success rejected next_node_idx"),
    "heartbeat": (7, "term commit_index probe sent_ns"),
    "heartbeat_response": (8, "term probe sent_ns disk_is_fine"),
    # One chunk of a snapshot, which ends with the entry `index` of the term `snapshot_term`.
    "install_snapshot": (9, "term index snapshot_term size sha256 offset data probe sent_ns"),
    # The follower has the first `offset` bytes. A `match` other than 0 says that its log is complete up to there.
    "snapshot_response": (10, "term probe sent_ns disk_is_fine index match offset"),
    # The leader asks a follower to campaign immediately, in order to transfer leadership.
    "timeout_now": (11, "term"),
    # The founder of a new cluster sends the first entry of the log, which holds the cluster map (see election.py). The
    # receiver responds with its next hello.
    "first_map": (12, "term entry"),
}

# These messages wait until the sender's term and vote are on disk, but not until its log is. (Dissertation, section
# 10.2.1.)
# - A leader may send entries that its own disk does not have yet, because it does not count itself before it has them.
# - A heartbeat response says nothing about the log, so a follower with a slow disk still confirms its leader.
# - A pre-vote response is not among them, so a node that is waiting for its disk encourages no one to campaign. In a
#   new cluster, no node starts a term before a majority has stored the first entry.
PROMISES_NO_LOG = frozenset(
    {"append_entries", "heartbeat", "heartbeat_response", "install_snapshot", "pre_vote", "timeout_now"}
)

# The highest index that a received snapshot may end with. The log continues from there, and an absurd index would leave
# no numbers for it, because the state can hold numbers up to 2**53 - 1. With 1,000 entries a second a cluster needs
# 9,000 years to get this far.
SNAPSHOT_INDEX_MAX = 1 << 48

PROTOCOL = MessageCodec(SCHEMAS, CHECKS)

Message = dict[str, Any]  # as decoded: SCHEMAS has the fields of each type, and CHECKS their kinds
SendBytes = Callable[[str, bytes], bool]
HELD_MESSAGES_MAX = 65_536  # Beyond this the oldest ones are dropped. Raft retries every message that matters.


def encode(message: Mapping[str, object], level: int = LEVEL_MIN) -> bytes:
    """Return the bytes of a Raft message at a protocol level."""
    return PROTOCOL.encode(message, level)


def decode(data: bytes | memoryview) -> Message:
    """Return the Raft message that a peer sent. Raises MalformedMessage if no correct node would send it."""
    message = PROTOCOL.decode(data)
    kind = message["type"]
    if kind == "append_entries":
        _check_append(message)
    elif kind == "next_node_idx" and message["next_node_idx"] == 0:
        raise MalformedMessage("the message next_node_idx names entry 0, which does not exist")
    elif kind == "install_snapshot" and (
        not message["data"]
        or len(message["sha256"]) != 32
        or message["offset"] + len(message["data"]) > message["size"]
        or not 0 < message["index"] <= SNAPSHOT_INDEX_MAX
        or message["snapshot_term"] > message["term"]
    ):
        raise MalformedMessage("the message install_snapshot has a piece that cannot belong to its snapshot")
    return message


def _check_append(message: Message) -> None:
    entries = message["entries"]
    if entries and (
        entries[0][1] != message["prevLogIdx"] + 1
        or entries[0][2] < message["prevLogTerm"]
        or entries[-1][2] > message["term"]
    ):
        raise MalformedMessage("the message append_entries has entries that cannot follow the entry before them")
    if any(command[:1] == NEW_MAP and read_map_entry(command[1:]) is None for command, _, _ in entries):
        raise MalformedMessage("the message append_entries has a cluster map that this release cannot read")
    message["entries"] = [tuple(e) for e in entries]


class Outbox(Transport):  # type: ignore[misc]  # the library ships no type information
    """Sits between the Raft node and the connections to its peers.

    PySyncObj uses it as its transport. `send` passes bytes to a peer, and `flush` writes what was passed.
    """

    def __init__(self, journal: HardenedJournal, send: SendBytes, flush: Callable[[], None] = lambda: None) -> None:
        super().__init__(None, None, None)
        self._journal = journal
        self._send = send
        self._flush = flush
        self._fresh: list[tuple[bool, str, bytes]] = []  # since `release`: (whether it promises the log, peer, bytes)
        self._held: deque[tuple[int, str, bytes]] = deque()  # (job to wait for, peer, bytes), in the order of the jobs
        self._durable_job = 0  # Everything up to this job is on disk.
        self.dropped = 0  # how many messages were dropped because too many were held

    def send(self, node: Any, message: Message) -> bool:
        """Accept a message from the Raft node. It is sent with the next `release`, or later."""
        data = encode(message, self._journal.level)
        if data:
            self._fresh.append((message["type"] not in PROMISES_NO_LOG, str(node.id), data))
        return True

    @property
    def has_work(self) -> bool:
        """Whether `release` has entries to give to storage, or messages to send."""
        return bool(self._fresh) or bool(self._journal.unsubmitted)

    def release(self) -> None:
        """Give new entries to storage, and send every message whose promise is already on disk. Hold the others."""
        fresh, self._fresh = self._fresh, []
        if self._journal.unsubmitted and self._journal.hard_state_job <= self._durable_job:
            fresh = self._send_stream(fresh)
        job = self._journal.submit()
        for promises, peer, data in fresh:
            barrier = job if promises else self._journal.hard_state_job
            if barrier <= self._durable_job:
                self._send(peer, data)
            else:
                self._hold(barrier, peer, data)

    def _send_stream(self, fresh: list[tuple[bool, str, bytes]]) -> list[tuple[bool, str, bytes]]:
        """Send a leader's entries before its own storage gets them. Returns the other messages.

        Only one thread at a time can hold the GIL. The thread that writes the log would take it as soon as it has work,
        which would delay sending the entries.
        """
        stream = [message for message in fresh if not message[0]]
        if not stream:
            return fresh
        for _, peer, data in stream:
            self._send(peer, data)
        self._flush()
        return [message for message in fresh if message[0]]

    def _hold(self, barrier: int, peer: str, data: bytes) -> None:
        if len(self._held) >= HELD_MESSAGES_MAX:
            self._held.popleft()
            self.dropped += 1
        if self._held and barrier < self._held[-1][0]:
            barrier = self._held[-1][0]  # This keeps the queue sorted. It is safe to hold a message for too long.
        self._held.append((barrier, peer, data))

    def on_durable(self, job: int) -> None:
        """Send the messages that were waiting for storage, because everything up to `job` is on disk now."""
        self._durable_job = max(self._durable_job, job)
        held = self._held
        while held and held[0][0] <= self._durable_job:
            _, peer, data = held.popleft()
            self._send(peer, data)

    def drop_peer(self, peer: str) -> None:
        """Forget all messages to `peer`, because its connection has closed.

        A restarted process could otherwise receive a response that was meant for its predecessor.
        """
        self._held = deque(h for h in self._held if h[1] != peer)
        self._fresh = [f for f in self._fresh if f[1] != peer]
