"""What the byte counters of peers show. Each test sets their growth per second."""

from dataclasses import replace

import pytest

from raftstore.wireguard.counters import CounterWatch
from raftstore.wireguard.kernel.device import Peer

INITIATION, KEEPALIVE, PING, FULL = 148, 32, 128, 1_452
UNANSWERED = [PING] * 15 + [PING + INITIATION, *[PING] * 4] * 3


def watch(*, handshakes=(), **growths):
    """Return the result of each poll. All clients complete a handshake in the seconds listed in `handshakes`."""
    counters = CounterWatch()
    peers = {name: Peer(name, frozenset(), last_handshake=1, received_bytes=1_000) for name in growths}
    assert counters.poll(peers, 0) == (False, [])  # They sent that long ago.
    found = []
    for second, counts in enumerate(zip(*growths.values(), strict=True), 1):
        peers = {
            name: replace(
                peer,
                received_bytes=peer.received_bytes + count,
                last_handshake=1 + second if second in handshakes else peer.last_handshake,
            )
            for (name, peer), count in zip(peers.items(), counts, strict=True)
        }
        found.append(counters.poll(peers, second * 10**9))
    return found


def test_an_initiation_alone_is_not_heard():
    assert [look.is_heard for look in watch(alice=[KEEPALIVE, 0, INITIATION, PING])] == [True, False, False, True]


def test_a_client_is_stuck_from_its_third_initiation_until_it_completes_a_handshake():
    looks = watch(alice=[*UNANSWERED, INITIATION + KEEPALIVE], handshakes=[31])
    assert looks == [(True, [])] * 25 + [(False, ["alice"])] * 5 + [(True, [])]


def test_no_client_counts_as_stuck_while_another_has_sent_recently():
    looks = watch(alice=UNANSWERED * 2, idle=[KEEPALIVE] + [0] * 59)
    assert [bool(look.stuck) for look in looks] == [False] * 30 + [True] * 30


@pytest.mark.parametrize("growths", [[3 * FULL] * 30, [3 * FULL, 0, 0, FULL, 0] * 6, [116, 0, 0, 0, 0] * 6])
def test_packets_without_padding_are_not_initiations(growths):
    assert not any(look.stuck for look in watch(alice=growths))


def test_polling_each_second_is_needed_only_while_all_senders_may_be_stuck():
    """Between two slow polls a client sends up to three initiations."""
    counters = CounterWatch()
    peers = {name: Peer(name, frozenset(), last_handshake=1) for name in ("alice", "bob", "carol")}
    counters.poll(peers, 0)

    def is_needed_after(second, **changes):
        nonlocal peers
        peers = {name: replace(peer, **changes.get(name, changes["others"])) for name, peer in peers.items()}
        counters.poll(peers, second * 10**9)
        return counters.needs_each_second

    assert not is_needed_after(13, others={"received_bytes": PING})
    assert is_needed_after(26, others={"received_bytes": 2 * PING + 3 * INITIATION})
    assert is_needed_after(27, others={"received_bytes": 3 * PING + 3 * INITIATION})
    assert not is_needed_after(28, others={}, bob={"received_bytes": 4 * PING + 4 * INITIATION, "last_handshake": 28})
