"""Which clients are asking and which are answered, judged by their byte counters.

Each test sets the growth per second.
"""

from dataclasses import replace

import pytest

from raftstore.wireguard.answers import AnswerWatch
from raftstore.wireguard.counters import CounterWatch
from raftstore.wireguard.kernel.device import Peer

KEEPALIVE, RESPONSE, INITIATION, SYN, PING, FULL = 32, 92, 148, 96, 128, 1_452
NOTHING = (0, 0)
SECOND_NS = 10**9


def watch(growths, *, handshakes=(), every_s=1, count=lambda traffic: len(traffic.asking)):
    """Return the seconds in which the client is answered, and those in which it asks. Deltas are (received, sent)."""
    counters = CounterWatch()
    answers = AnswerWatch(counters.initiations)
    peer = Peer("alice", frozenset(), last_handshake=1, received_bytes=10**6, sent_bytes=10**6)
    answered, asking = [], []
    for second, (received, sent) in enumerate([NOTHING, *growths]):
        peer = replace(peer, received_bytes=peer.received_bytes + received, sent_bytes=peer.sent_bytes + sent)
        if second in handshakes:
            peer = replace(peer, last_handshake=1 + second)
        if second % every_s == 0:
            now_ns = (1_000 + second) * SECOND_NS
            counters.poll({"alice": peer}, now_ns)
            answers.read({"alice": peer}, now_ns)
            answered += [second] * (answers.traffic.answered_ns == now_ns)
            asking += [second] * count(answers.traffic)
    return answered, asking


def test_a_ping_and_its_reply_are_an_answer():
    assert watch([(PING, PING)] * 20) == (list(range(1, 21)), [])


@pytest.mark.parametrize("every_s", [1, 13])
@pytest.mark.parametrize("keepalive_s", [1, 25])
def test_keepalives_and_handshakes_neither_ask_nor_answer(keepalive_s, every_s):
    growths = [(KEEPALIVE * (second % keepalive_s == 0), 0) for second in range(1, 131)]
    growths[59] = (INITIATION + KEEPALIVE + growths[59][0], RESPONSE)
    growths[99] = (RESPONSE + growths[99][0], 2 * INITIATION + 2 * KEEPALIVE)
    assert watch(growths, handshakes=(60, 100), every_s=every_s) == ([], [])


def test_a_client_whose_pings_get_only_keepalives_asks_until_it_is_answered():
    unanswered = [(PING, KEEPALIVE * (second % 10 == 0)) for second in range(1, 21)]
    assert watch([*unanswered, (PING, PING)]) == ([21], list(range(9, 21)))


def test_a_connection_attempt_asks_through_the_pauses_of_its_retransmissions():
    growths = [(SYN, 0) if second in (0, 1, 3, 7, 15, 31) else NOTHING for second in range(80)]
    assert watch(growths) == ([], list(range(9, 68)))


def test_the_last_ack_of_a_connection_is_not_a_request():
    assert watch([(PING, FULL), (SYN, 0), *[NOTHING] * 9, (0, KEEPALIVE), *[NOTHING] * 60]) == ([1], [])


def test_a_one_way_stream_to_a_client_is_an_answer_for_as_long_as_its_keepalives_come():
    growths = [(KEEPALIVE * (second % 10 == 0 and second <= 20), 8 * FULL) for second in range(60)]
    assert watch(growths)[0] == list(range(1, 35))


def test_a_client_that_was_served_and_answers_no_handshake_asks_for_a_while():
    calls = [(0, INITIATION * (second >= 15 and second % 5 == 0)) for second in range(1, 100)]
    assert watch([(PING, PING), *calls]) == ([1], list(range(21, 62)))


def test_a_client_that_has_left_is_reported_as_silent_and_never_as_sending():
    growths = [(PING, PING), *[(0, INITIATION * (second >= 15 and second % 5 == 0)) for second in range(1, 100)]]
    assert watch(growths, count=lambda traffic: traffic.status()["unanswered_clients"])[1] == []
    assert watch(growths, count=lambda traffic: traffic.status()["silent_clients"])[1] == list(range(21, 62))


def test_an_idle_client_that_answers_no_handshake_does_not_ask():
    calls = [(0, INITIATION * (second >= 15 and second % 5 == 0)) for second in range(1, 100)]
    assert watch([(KEEPALIVE, 0), *calls]) == ([], [])


def test_data_for_a_client_that_completes_no_handshake_is_not_an_answer():
    stuck = [(PING + INITIATION, PING + RESPONSE), *[(PING, PING)] * 4] * 4
    answered, asking = watch([(PING, PING)] * 15 + stuck)
    assert answered == list(range(1, 16))
    assert asking == list(range(25, 36))


def test_the_handshake_of_a_recreated_peer_is_not_an_answer():
    """Its counters start from zero again, so they must not be compared with those of the previous peer."""
    only_a_handshake = (INITIATION - 10**6, RESPONSE - 10**6)
    assert watch([only_a_handshake], handshakes=(1,)) == ([], [])


@pytest.mark.parametrize("every_s", [1, 4, 10])
@pytest.mark.parametrize("mtu", [1_284, 1_380, 1_420, 1_436])
def test_an_upload_of_full_size_packets_is_answered_at_any_mtu(mtu, every_s):
    packets = next(count for count in (1, 3) if count * (mtu + 32) % 16 == INITIATION % 16)
    growths = [(packets * (mtu + 32) * (second % every_s == 0) + PING, PING) for second in range(60)]
    assert watch(growths) == (list(range(1, 61)), [])


def test_a_restricted_client_may_send_in_vain():
    """Otherwise it could move everybody to another gateway, by sending to a place that it may not reach."""
    answers = AnswerWatch(lambda _: 0, {"10.8.0.7/32"}.__contains__)
    for second in range(20):
        peers = {
            name: Peer(name, frozenset([address]), last_handshake=1, received_bytes=second * PING)
            for name, address in (("guest", "10.8.0.7"), ("staff", "10.8.0.8"))
        }
        answers.read(peers, (1_000 + second) * SECOND_NS)
    assert set(answers.traffic.asking) == {"staff"}
