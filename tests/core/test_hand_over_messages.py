"""Requests for a release and their responses, which share a message from level 6 on."""

import msgpack
import pytest

from raftstore.core.hand_over_messages import (
    DETAIL_CHARS_MAX,
    ROWS_LEVEL,
    ROWS_MAX,
    Declined,
    HandOverRequest,
    Released,
)
from raftstore.core.peer_exchange import PROTOCOL, is_node_message
from raftstore.members import LEVEL_MIN
from raftstore.protocol.codec import MalformedMessage
from raftstore.protocol.ops import SESSION_VALUE_BYTES_MAX
from raftstore.types import Reason
from tests.support.virtual_cluster import VirtualNode, World

OLD_LEVEL = ROWS_LEVEL - 1
LONGEST = b"v" * SESSION_VALUE_BYTES_MAX
FULL = HandOverRequest("alice", 0, True, 0, b"", "KICKED", 1, 5_000, 0)
at_both_levels = pytest.mark.parametrize("level", [OLD_LEVEL, ROWS_LEVEL])


class Listener(VirtualNode):
    def on_made(self):
        self.cor.levels[self.node_id] = (LEVEL_MIN, self.world.level)
        self.kinds, self.heard, self.respond = [], [], {}
        self.cor.exchange.on_hand_over = self._on_request
        self.cor.exchange.on_withdrawal = lambda _, session_id, number: self.heard.append((session_id, number))

    def _on_request(self, _peer_id, request, respond):
        self.heard.append(request)
        self.respond[request.number] = respond

    def on_message(self, peer_id, payload):
        if is_node_message(payload):
            self.kinds.append(PROTOCOL.decode(payload)["type"])
        super().on_message(peer_id, payload)


class Pair(World):
    """A node that asks and an owner, neither of which leads."""

    def __init__(self, level=ROWS_LEVEL):
        self.level = level
        super().__init__(1)
        self.start_all()
        self.wait_ready()
        self.run(200)
        self.asker, self.owner = (node for node in self.nodes.values() if node.node_id != self.leader)
        assert self.asker.cor.journal.level == level
        self.asker.kinds, self.owner.kinds, self.responses = [], [], []

    def make_node(self, node_id):
        return Listener(self, node_id)

    def ask(self, *requests):
        for request in requests:
            self.asker.cor.exchange.ask_hand_over(self.owner.node_id, request, self.responses.append)


@at_both_levels
def test_requests_keep_their_order_with_reminders_and_withdrawals(level):
    pair = Pair(level)
    exchange, again = pair.asker.cor.exchange, HandOverRequest("alice", number=2)
    pair.ask(FULL)
    exchange.repeat_hand_over(pair.owner.node_id, FULL)
    exchange.withdraw_hand_over(pair.owner.node_id, FULL)
    pair.ask(again)
    pair.run(3)
    assert pair.owner.heard == [FULL, FULL._replace(is_repeat=True), ("alice", 1), again]
    one_by_one = ["release", "release", "release_withdrawn", "release"]
    assert pair.owner.kinds == (["hand_overs"] if level == ROWS_LEVEL else one_by_one)


@at_both_levels
def test_each_response_reaches_its_request(level):
    pair = Pair(level)
    responses = [Released(7, 9), Declined(Reason.OVERLOADED, "ü" * DETAIL_CHARS_MAX, 5, True), Released(8, 9, b"")]
    pair.ask(*(HandOverRequest("alice", number=number) for number in range(3)))
    pair.run(3)
    pair.owner.respond[0](responses[0])
    pair.owner.respond[1](responses[1]._replace(detail="ü" * 100_000))
    pair.owner.respond[2](responses[2])
    pair.run(3)
    assert pair.responses == responses
    assert pair.asker.kinds == (["hand_overs"] if level == ROWS_LEVEL else ["released", "declined", "released"])


def test_a_crowd_with_the_longest_values_takes_several_messages():
    pair, count = Pair(), 2 * ROWS_MAX + 1
    pair.ask(*(HandOverRequest("alice", number=number) for number in range(count)))
    pair.run(3)
    for number in range(count):
        pair.owner.respond[number](Released(number, 9, LONGEST))
    pair.run(3)
    assert pair.responses == [Released(number, 9, LONGEST) for number in range(count)]
    assert pair.asker.kinds == pair.owner.kinds == ["hand_overs"] * 3


def test_a_request_from_before_the_rise_is_answered_after_it():
    pair = Pair(OLD_LEVEL)
    pair.ask(FULL)
    pair.run(3)
    for node in pair.nodes.values():
        node.cor.levels.update(dict.fromkeys(pair.nodes, (LEVEL_MIN, ROWS_LEVEL)))
    assert pair.run_until(lambda: pair.owner.cor.journal.level == ROWS_LEVEL)
    pair.owner.respond[FULL.number](Released(7, 9))
    pair.run(3)
    assert pair.responses == [Released(7, 9)]
    assert "hand_overs" in pair.asker.kinds


def test_a_queued_response_does_not_reach_the_next_process():
    pair = Pair()
    pair.ask(FULL)
    pair.run(3)
    pair.owner.respond[FULL.number](Released(7, 9))
    pair.asker.crash()
    pair.asker.restart()
    pair.ask(FULL)
    pair.run(3)
    assert pair.owner.heard == [FULL, FULL]
    assert not pair.responses


@pytest.mark.parametrize(
    "rows",
    [
        None,
        [],
        [7],
        [[]],
        [[1, "alice"]] * (ROWS_MAX + 1),
        [[1, b"alice"]],
        [[True, "alice"]],
        [[-1, "alice"]],
        [[1, 7, None, None]],
        [[1, 7, 9, LONGEST + b"v"]],
        [[1, "OVERLOADED", "", 0, 1]],
        [[1, "alice"], FULL[:-1]],
        [[1, "alice"], FULL._replace(nonce=-1)],
        [FULL._replace(nonce=1.0)],
        [FULL._replace(expected_value=LONGEST + b"v")],
    ],
)
def test_one_invalid_row_makes_the_message_malformed(rows):
    kind, _ = msgpack.unpackb(PROTOCOL.encode({"type": "hand_overs", "rows": [FULL]}, ROWS_LEVEL))
    assert PROTOCOL.decode(msgpack.packb([kind, [FULL]]))["rows"] == [list(FULL)]
    with pytest.raises(MalformedMessage, match="in its field rows"):
        PROTOCOL.decode(msgpack.packb([kind, rows]))
