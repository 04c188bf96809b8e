"""When each Raft message may be sent, and which values its fields may have."""

import pytest

from raftstore.protocol.codec import MalformedMessage, MessageCodec
from raftstore.raft import messages
from raftstore.raft.journal import HardenedJournal
from raftstore.raft.messages import SCHEMAS, Outbox, decode, encode
from tests.support.raft_cluster import MemoryStorage, first_map
from tests.support.raft_messages import ack, append, entry, heartbeat, request_vote, vote


class Peer:
    def __init__(self, name):
        self.id = name


def make():
    sent = []
    log = HardenedJournal(MemoryStorage())
    return log, Outbox(log, lambda peer, data: not sent.append((peer, decode(data)["type"]))), sent


def test_acknowledgements_wait_for_the_log():
    """An answer is sent only when everything written before it is on disk."""
    log, box, sent = make()
    log.add(*entry(1, 1))
    box.send(Peer("b"), ack(1, 1))
    box.release()
    assert sent == []
    box.on_durable(log.submitted)
    assert sent == [("b", "next_node_idx")]


@pytest.mark.parametrize("message", [append(1), heartbeat(1), request_vote(1), vote(1), ack(1, 0)])
def test_everything_waits_for_term_and_vote(message):
    """No message of a term is sent before that term is on disk."""
    log, box, sent = make()
    log.setCurrentTerm(1, "a")
    box.send(Peer("b"), message)
    box.release()
    assert sent == []
    box.on_durable(log.submitted)
    assert len(sent) == 1


def test_a_leaders_stream_does_not_wait_for_its_own_log():
    """The leader sends entries while its own disk still writes them."""
    log, box, sent = make()
    log.add(*entry(1, 1))
    box.send(Peer("b"), append(1, entries=[entry(1, 1)]))
    box.release()
    assert sent == [("b", "append_entries")]


def test_waiting_messages_keep_their_order():
    """Messages go out in the order in which they were queued."""
    log, box, sent = make()
    for index in (1, 2, 3):
        log.add(*entry(index, 1))
        box.send(Peer("b"), ack(1, index))
        box.release()
    box.on_durable(2)
    assert len(sent) == 2
    box.on_durable(3)
    assert len(sent) == 3


def test_a_lost_link_drops_what_waits_for_it():
    """Messages for an old connection never go over a new one."""
    log, box, sent = make()
    log.add(*entry(1, 1))
    box.send(Peer("b"), ack(1, 1))
    box.send(Peer("c"), ack(1, 1))
    box.release()
    box.send(Peer("b"), heartbeat(1))
    box.drop_peer("b")
    box.release()
    box.on_durable(log.submitted)
    assert sent == [("c", "next_node_idx")]


def test_waiting_messages_are_bounded(monkeypatch):
    """If the disk finishes nothing, the oldest messages are dropped and counted."""
    monkeypatch.setattr(messages, "HELD_MESSAGES_MAX", 3)
    log, box, sent = make()
    log.add(*entry(1, 1))
    for _ in range(5):
        box.send(Peer("b"), ack(1, 1))
    box.release()
    assert box.dropped == 2
    box.on_durable(log.submitted)
    assert len(sent) == 3


def test_messages_survive_the_wire():
    """Decoding returns what was encoded, with entries as tuples."""
    message = append(3, (4, 2), [entry(5, 2), entry(6, 3)], commit=4)
    assert decode(encode(message)) == message


@pytest.mark.parametrize(
    "bad",
    [
        append(3, (4, 2), [entry(6, 3)]),
        append(3, (4, 2), [entry(5, 3), entry(7, 3)]),
        append(3, (4, 2), [entry(5, 3), entry(6, 2)]),
        append(3, (4, 2), [entry(5, 4)]),
        append(3, (4, 2), [entry(5, 1)]),
        {**append(3), "commit_index": -1},
        {**append(3), "entries": None},
        {**heartbeat(1), "term": True},
        {**ack(1, 1), "success": 1},
        {**ack(1, 1), "next_node_idx": 0},
    ],
)
def test_impossible_messages_are_malformed(bad):
    """A message that no correct peer sends is refused before Raft sees it."""
    with pytest.raises(MalformedMessage):
        decode(encode(bad))


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x90", b"\x91\x63", b"\x92\x01\x01", b"\x80\x05K.", b"\xff" * 40])
def test_bytes_that_are_not_a_message_are_malformed(data):
    """Tries bytes that are not msgpack, an unknown kind, missing fields and a pickle."""
    with pytest.raises(MalformedMessage):
        decode(data)


def test_kinds_are_never_reused():
    """Each message type has its own number."""
    kinds = [kind for kind, _ in SCHEMAS.values()]
    assert len(set(kinds)) == len(kinds)


def test_a_new_message_waits_for_its_level(monkeypatch):
    """Nodes with an older release could not read it, and would drop the connection."""
    sent = []
    monkeypatch.setattr(messages, "PROTOCOL", MessageCodec({("new", 2): (14, "")}, {}))
    for level, expected in ((1, []), (2, [b"\x91\x0e"])):
        log = HardenedJournal(MemoryStorage(), base_map=first_map("abc")._replace(level=level))
        box = Outbox(log, lambda peer, data: sent.append(data))
        box.send(Peer("b"), {"type": "new"})
        box.release()
        assert sent == expected


def test_entries_are_sent_before_the_leader_writes_its_own_disk():
    """Otherwise the thread that writes the log would delay the messages to the followers."""
    done = []
    log = HardenedJournal(MemoryStorage())
    box = Outbox(log, lambda peer, data: not done.append(("sent", log.submitted)), lambda: done.append("flushed"))
    log.add(*entry(1, 1))
    box.send(Peer("b"), append(1, entries=[entry(1, 1)]))
    box.send(Peer("c"), ack(1, 0))
    box.release()
    assert done == [("sent", 0), "flushed"] and log.submitted == 1
    box.on_durable(1)
    assert done[2:] == [("sent", 1)]
