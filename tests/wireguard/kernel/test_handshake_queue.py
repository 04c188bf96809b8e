"""The order and pacing of handshake initiations, on a model of a network and WireGuard's queue, in virtual time."""

import heapq
import random
from collections import deque
from dataclasses import dataclass, field

import pytest

from raftstore.wireguard.kernel import handshake_queue
from raftstore.wireguard.kernel.device import AGAIN_AFTER_S, Peer
from raftstore.wireguard.kernel.handshake_queue import (
    REKEY_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
    WINDOW_MIN,
    Handshake,
    HandshakeQueue,
)

COOKIES_FROM = 128  # messages in the queue of wireguard-go
TICK_S = 0.001


def call(number, **more):
    return Handshake(Peer(str(number), frozenset(), f"198.51.100.7:{number}"), **more)


def queue_of(count):
    queue = HandshakeQueue()
    queue.add(map(call, range(count)))
    return queue


def send(queue, now_s, take=HandshakeQueue.take_first):
    """Return the numbers of the clients that get an initiation at this time."""
    queue.follow_timers(now_s)
    calls = take(queue, now_s)
    queue.note_sent(calls, now_s)
    return [int(each.peer.key) for each in calls]


@dataclass
class Outcome:
    longest_queue: int = 0
    finished_s: dict = field(default_factory=dict)


def call_all(round_trips_s, *, sent_per_tick=10, handled_per_tick=5):
    """A silent client's round trip time is None. WireGuard sends twice as fast as it handles responses."""
    queue, outcome = queue_of(len(round_trips_s)), Outcome()
    under_way, responses, tick, free_at = [], deque(), 0, 0
    while queue.waiting or under_way or responses:
        tick += 1
        now_s = tick * TICK_S
        while under_way and under_way[0][0] <= now_s:
            responses.append(heapq.heappop(under_way)[1])
        outcome.longest_queue = max(outcome.longest_queue, len(responses))
        for _ in range(min(handled_per_tick, len(responses))):
            outcome.finished_s[responses[0]] = now_s
            queue.note_session(str(responses.popleft()), now_s)
        if tick >= free_at:
            numbers = send(queue, now_s)
            free_at = tick + len(numbers) // sent_per_tick
            for place, number in enumerate(numbers):
                if round_trips_s[number] is not None:
                    heapq.heappush(under_way, (now_s + place // sent_per_tick * TICK_S + round_trips_s[number], number))
    return outcome


@pytest.mark.parametrize("round_trip_s", [0.0, 0.01, 0.05])
def test_the_window_follows_the_round_trip_and_keeps_the_queue_short(round_trip_s):
    """WireGuard needs 2 s for them. A fixed window would need more than 5 s at 50 ms."""
    outcome = call_all([round_trip_s] * 10_000)
    assert len(outcome.finished_s) == 10_000 and max(outcome.finished_s.values()) < 2.3
    assert outcome.longest_queue < COOKIES_FROM


def test_distant_clients_do_not_delay_each_other():
    """With a fixed window they would take 8 s and 26 s."""
    rng = random.Random(1)
    for round_trips_s in ([rng.uniform(0.01, 0.15) for _ in range(10_000)], [RESPONSE_TIMEOUT_S + 0.05] * 10_000):
        outcome = call_all(round_trips_s, sent_per_tick=5)
        assert max(outcome.finished_s.values()) < 5.5 and outcome.longest_queue < COOKIES_FROM


def test_without_a_window_the_model_is_overloaded(monkeypatch):
    monkeypatch.setattr(handshake_queue, "WINDOW_MIN", 2_000)
    assert call_all([0.0] * 2_000).longest_queue > COOKIES_FROM


@pytest.mark.parametrize("living", [range(9_500, 10_000), range(0, 10_000, 20), range(500, 10_000, 1_000)])
def test_thousands_of_silent_clients_do_not_delay_the_live_ones(living):
    """With a fixed window and the same timeout, they would take 25 s."""
    outcome = call_all([0.02 if number in living else None for number in range(10_000)])
    assert outcome.finished_s.keys() == set(living) and max(outcome.finished_s.values()) < 4.0


def test_senders_go_first_even_if_silent_clients_fill_the_window():
    queue = queue_of(1_000)
    assert send(queue, 0.0) == list(range(WINDOW_MIN)) and not send(queue, 0.0)
    queue.note_senders(["198.51.100.7:900", "198.51.100.7:1001", "198.51.100.7:3", "192.0.2.1:9"])
    queue.add([call(1_000), call(1_001)])
    assert send(queue, 0.0) == [900, 1_001]


def test_forged_senders_widen_the_window_by_the_reserve_only():
    queue = queue_of(1_000)
    queue.note_senders([f"198.51.100.7:{number}" for number in range(1_000)])
    assert sum(len(send(queue, 0.0)) for _ in range(5)) == WINDOW_MIN + handshake_queue.SENDERS_RESERVE


def test_the_window_does_not_grow_while_wireguard_sends_cookie_replies():
    queue = queue_of(1_000)
    queue.note_overload(0.0)
    counts = [sum(len(send(queue, turn * RESPONSE_TIMEOUT_S)) for _ in range(5)) for turn in range(5)]
    assert counts == [WINDOW_MIN] * 4 + [2 * WINDOW_MIN]


def test_an_unanswered_initiation_is_retried_with_backoff_and_then_dropped():
    queue = queue_of(2)
    queue.add([call(2, is_repeated=False)])
    send(queue, 0.0)
    queue.note_session("1", 0.1)
    repeated = {tick / 4: send(queue, tick / 4, HandshakeQueue.take_repetitions) for tick in range(1, 20)}
    assert {at_s: numbers for at_s, numbers in repeated.items() if numbers} == {at_s: [0] for at_s in AGAIN_AFTER_S}
    assert not queue.keys


def test_only_senders_get_a_retry_while_first_initiations_wait_and_the_others_expire():
    queue = queue_of(1_000)
    send(queue, 0.0)
    queue.note_senders(["198.51.100.7:5"])
    assert send(queue, 1.0, HandshakeQueue.take_repetitions) == [5]
    queue.follow_timers(1.0 + REKEY_TIMEOUT_S)
    assert queue.keys - queue.waiting == {"5"}


def test_a_client_that_leaves_or_connects_while_it_waits_gets_no_initiation():
    queue = queue_of(3)
    queue.remove("0")
    queue.note_session("1", 0.0)
    assert [each.peer.key for each in queue.take_connected()] == ["1"]
    assert send(queue, 0.0) == [2]
