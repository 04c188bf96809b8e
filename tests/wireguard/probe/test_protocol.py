"""The initiator accepts only authentic responses, each of them once, and no parser raises for any input."""

import random
import struct
from ipaddress import ip_address

import pytest

from raftstore.wireguard.probe import packets
from raftstore.wireguard.probe.primitives import _hchacha20, mac
from raftstore.wireguard.probe.protocol import (
    COOKIE_REFRESH_TIME_S,
    REPLAY_WINDOW,
    CookieReceived,
    Established,
    Initiator,
    PacketReceived,
)
from tests.wireguard.probe.responder import Responder

NOW_NS = 1_800_000_000 * 10**9
ENDS = {4: (ip_address("10.8.0.1"), ip_address("10.8.0.2")), 6: (ip_address("fd08::1"), ip_address("fd08::2"))}
PACKET = packets.datagram(*ENDS[4], 1, 2, b"hello")
SEEDS = range(3)
ROUNDS = 2_000


@pytest.fixture
def gateway():
    return Responder()


@pytest.fixture
def initiator(gateway):
    return gateway.initiator


def establish(gateway):
    response = gateway.response(gateway.initiator.initiation(NOW_NS))
    assert gateway.initiator.receive(response, NOW_NS) == Established()
    return response


def damaged(message, rng):
    """Return the message with some bytes changed, removed or added."""
    changed = bytearray(message)
    while changed == message:
        for _ in range(rng.randint(1, 3)):
            place = rng.randint(0, len(changed))
            size = rng.choice((1, 1, 1, 2, 4, 32, len(message)))
            new = rng.choice((b"", bytes(size), b"\xff" * size, rng.randbytes(size), rng.randbytes(size)))
            changed[place : place + size] = new
    return bytes(changed)


def icmp(version, kind, code, rest):
    """Return an ICMP message with correct checksums."""
    start = struct.pack("!BB", kind, code)
    checksum = packets._icmp_checksum(*ENDS[version], start + bytes(2) + rest)
    message = start + struct.pack("!H", checksum) + rest
    return packets._ip_packet(*ENDS[version], 1 if version == 4 else 58, message)


def test_hchacha20_gives_the_example_of_its_specification():
    """It is in section 2.2.1 of draft-irtf-cfrg-xchacha."""
    derived = _hchacha20(bytes(range(32)), bytes.fromhex("000000090000004a0000000031415927"))
    assert derived.hex() == "82413b4227b27bfed30e42508a877d73a0f9e4d58a74a853c12ec41326d3ecdc"


@pytest.mark.parametrize("keys", [(b"short", b"k" * 32), (b"k" * 32, bytes(32)), (b"k" * 32, b"k" * 32, b"")])
def test_an_unusable_key_is_refused(keys):
    with pytest.raises(ValueError, match="key"):
        Initiator(*keys)


def test_timestamps_increase_whatever_the_clock_does(gateway, initiator):
    timestamps = []
    for now_ns in (NOW_NS - 1, NOW_NS - 1, 0, NOW_NS + 10**9):
        gateway.response(initiator.initiation(now_ns))
        timestamps.append(gateway.timestamp)
    assert timestamps == sorted(set(timestamps))


def test_a_new_initiation_forgets_the_previous_handshake_and_session(gateway, initiator):
    establish(gateway)
    former = initiator.initiation(NOW_NS)
    assert initiator.receive(gateway.transport(0, PACKET), NOW_NS) is None
    initiator.initiation(NOW_NS)
    assert initiator.receive(gateway.response(former), NOW_NS) is None
    assert initiator.receive(gateway.cookie_reply(former), NOW_NS) is None
    with pytest.raises(RuntimeError, match="before the handshake"):
        initiator.seal(PACKET)


def test_a_copy_of_the_response_lets_no_nonce_be_used_twice(gateway, initiator):
    response = establish(gateway)
    first = initiator.seal(PACKET)
    assert initiator.receive(response, NOW_NS) is None
    assert initiator.seal(PACKET) != first


def test_a_cookie_is_used_until_it_is_old(gateway, initiator):
    first = initiator.initiation(NOW_NS)
    assert first[-16:] == bytes(16)
    assert initiator.receive(gateway.cookie_reply(first, b"c" * 16), NOW_NS) == CookieReceived()
    old_ns = NOW_NS + COOKIE_REFRESH_TIME_S * 10**9
    second = initiator.initiation(old_ns - 1)
    assert second[-16:] == mac(b"c" * 16, second[:-16])
    assert initiator.initiation(old_ns)[-16:] == bytes(16)


def test_a_response_with_a_low_order_point_is_ignored(gateway, initiator):
    response = gateway.response(initiator.initiation(NOW_NS))
    assert initiator.receive(gateway.with_macs(response[:12] + bytes(32) + response[44:60]), NOW_NS) is None
    assert initiator.receive(response, NOW_NS) == Established()


@pytest.mark.parametrize("seed", SEEDS)
def test_each_counter_is_admitted_once_and_only_within_the_window(gateway, initiator, seed):
    rng = random.Random(seed)
    establish(gateway)
    seen, highest = set(), 0
    steps = (0, 1, 1, 2, -1, -2, -5, 1 - REPLAY_WINDOW, -REPLAY_WINDOW, REPLAY_WINDOW - 1, REPLAY_WINDOW, 2**50)
    for _ in range(ROUNDS):
        counter = max(0, highest + rng.choice(steps))
        is_new = counter not in seen and counter > highest - REPLAY_WINDOW
        event = initiator.receive(gateway.transport(counter, PACKET + bytes(15)), NOW_NS)
        assert event == (PacketReceived(PACKET) if is_new else None)
        seen.add(counter)
        highest = max(highest, counter)


@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_messages_are_ignored_and_the_real_ones_still_count(gateway, initiator, seed):
    rng = random.Random(seed)
    initiation = initiator.initiation(NOW_NS)
    cookie_reply, response = gateway.cookie_reply(initiation), gateway.response(initiation)
    transport = gateway.transport(0, PACKET)
    for _ in range(ROUNDS):
        for message in (initiation, cookie_reply, transport):
            assert initiator.receive(damaged(message, rng), NOW_NS) is None
        # Nothing covers mac2 of a response, and only mac1 covers the sender's index.
        assert initiator.receive(damaged(response[:-16], rng) + response[-16:], NOW_NS) is None
        assert initiator.receive(gateway.with_macs(response[:8] + damaged(response[8:60], rng)), NOW_NS) is None
    assert initiator.receive(cookie_reply, NOW_NS) == CookieReceived()
    assert initiator.receive(response, NOW_NS) == Established()
    for _ in range(ROUNDS):
        for message in (cookie_reply, response, transport):
            assert initiator.receive(damaged(message, rng), NOW_NS) is None
    assert initiator.receive(transport, NOW_NS) == PacketReceived(PACKET)


@pytest.mark.parametrize("version", ENDS)
@pytest.mark.parametrize("seed", SEEDS)
def test_no_content_of_an_authentic_message_makes_a_reader_raise(gateway, initiator, seed, version):
    rng = random.Random(seed)
    establish(gateway)
    reply, unreachable = (0, 3) if version == 4 else (129, 1)
    quotation = bytes(4) + packets.echo_request(*reversed(ENDS[version]), b"token")
    understood = set()
    for counter in range(ROUNDS):
        kind = rng.choice((reply, unreachable, rng.randrange(256)))
        whole = icmp(version, kind, rng.randrange(16), damaged(quotation, rng))
        content = rng.choice((whole, damaged(whole, rng)))
        event = initiator.receive(gateway.transport(counter, content), NOW_NS)
        assert event is None or content.startswith(event.packet)
        understood |= {type(packets.read_echo_reply(content)), type(packets.read_icmp_error(content))}
    assert understood == {packets.EchoReply, packets.IcmpError, type(None)}


@pytest.mark.parametrize("version", ENDS)
def test_a_request_and_a_truncated_or_changed_reply_do_not_count_as_replies(version):
    reply = icmp(version, 0 if version == 4 else 129, 0, bytes(4) + b"token")
    assert packets.read_echo_reply(reply) == packets.EchoReply(ENDS[version][0], b"token")
    wrong = [packets.echo_request(*ENDS[version], b"token"), reply[:-1] + b"m"]
    wrong += [reply[:size] for size in range(len(reply))]
    assert not any(map(packets.read_echo_reply, wrong))
