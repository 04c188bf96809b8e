"""The messages and channels of the example VPN, without a cluster."""

from dataclasses import replace

import msgpack
import pytest

from examples.session_vpn.channel import WINDOW_PACKETS, Channel, ReplayWindow
from examples.session_vpn.client import Client
from examples.session_vpn.keys import User
from examples.session_vpn.protocol import BadPacket, Bound, Data, Reconnect, decode, encode, sign, verify

KEY = bytes(32)
BOUND = sign(Bound("127.0.0.1:1", "127.0.0.1:1", 1, 1, 0, b"salt"), KEY)


def both_ends(bound=BOUND):
    return Channel("alice", KEY, bound, is_client=True), Channel("alice", KEY, bound, is_client=False)


@pytest.mark.parametrize(
    "datagram",
    [
        b"",
        b"\xc1",
        b"\x91" * 2_000,
        b"\xdd\xff\xff\xff\xff",
        *map(msgpack.packb, (7, [], [[]], ["Nothing"], ["Data"], ["Data", "a", True, b""], ["Data", "a", 1, b"", 1])),
        encode(BOUND)[:-1],
    ],
    ids=lambda datagram: datagram[:12].hex(),
)
def test_an_invalid_message_is_a_bad_packet(datagram):
    with pytest.raises(BadPacket):
        decode(datagram)


@pytest.mark.parametrize("change", [{"user": "bob"}, {"cookie": b""}, {"counter": 8}, {"proof": b""}, {"mac": b""}])
def test_the_signature_of_a_reconnect_covers_all_of_it(change):
    request = decode(encode(sign(Reconnect("alice", b"cookie", 7, b"proof"), KEY)))
    verify(request, KEY)
    with pytest.raises(BadPacket):
        verify(replace(request, **change), KEY)


def test_the_window_accepts_each_counter_once_in_any_order():
    window = ReplayWindow()
    for counter in (2, 1, 5, 3, WINDOW_PACKETS + 3, 4, 2**63):
        window.accept(counter)
        with pytest.raises(BadPacket):
            window.accept(counter)
    window.accept(2**63 - WINDOW_PACKETS + 1)
    with pytest.raises(BadPacket):
        window.accept(2**63 - WINDOW_PACKETS)


def test_a_packet_opens_only_at_the_other_end_of_its_own_channel():
    client, node = both_ends()
    data = client.encrypt(b"hello")
    _, next_node = both_ends(replace(BOUND, salt=b"other"))
    for stranger in (client, next_node):
        with pytest.raises(BadPacket):
            stranger.decrypt(data)
    assert node.decrypt(data) == b"hello"


@pytest.mark.parametrize("counter", [-1, 2**40])
def test_a_forged_counter_does_not_move_the_window(counter):
    client, node = both_ends()
    with pytest.raises(BadPacket):
        node.decrypt(Data("alice", counter, bytes(16)))
    assert node.decrypt(client.encrypt(b"hello")) == b"hello"


def test_a_client_makes_no_second_channel_from_one_bound():
    client = Client(User("alice", KEY), [], print)
    client._session_key = KEY
    later = sign(replace(BOUND, serial=1), KEY)
    forged = replace(later, version=9)
    channels = []
    for bound in (BOUND, later, BOUND, later, forged):
        client.datagram_received(encode(bound), ("127.0.0.1", 1))
        channels.append(client.channel)
    assert [channel.bound for channel in channels[:2]] == [BOUND, later]
    assert all(channel is channels[1] for channel in channels[2:])
