"""Frames: it does not matter how the network splits a stream, and the decoder never buffers more than its bound."""

import struct
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstore.protocol.codec import (
    HEADER_BYTES,
    Frame,
    FrameDecoder,
    FrameFault,
    FrameType,
    encode_frame,
    frame_header,
)
from tests.support.constants import draw_constants_from

draw_constants_from("raftstore/protocol/codec.py")

FRAMES = st.lists(st.tuples(st.sampled_from([int(t) for t in FrameType]), st.binary(max_size=60)), max_size=12)
CUTS = st.lists(st.integers(1, 40), max_size=80)


def cut(stream: bytes, sizes: list[int]) -> list[bytes]:
    pieces, start = [], 0
    for size in sizes:
        pieces.append(stream[start : start + size])
        start += size
    return [*pieces, stream[start:]]


def drain(decoder: FrameDecoder, pieces: list[bytes]) -> list[Frame]:
    return [frame for piece in pieces for frame in decoder.feed(piece)]


@pytest.mark.slow
@settings(max_examples=200, deadline=None, derandomize=True)
@given(FRAMES, CUTS)
def test_any_split_gives_the_same_frames(frames: list[Frame], sizes: list[int]) -> None:
    """The decoder returns what was encoded, however the stream was split."""
    stream = b"".join(encode_frame(kind, payload) for kind, payload in frames)
    decoder = FrameDecoder(60)
    assert drain(decoder, cut(stream, sizes)) == frames
    assert decoder.fault is None
    assert len(decoder._kept) == 0


@pytest.mark.slow
@settings(max_examples=300, deadline=None, derandomize=True)
@given(FRAMES, st.binary(max_size=80), CUTS)
def test_garbage_gives_the_same_error_however_it_is_split(
    frames: list[Frame], garbage: bytes, sizes: list[int]
) -> None:
    """The decoder returns all frames before an error and none after it, however the stream was split."""
    stream = b"".join(encode_frame(kind, payload) for kind, payload in frames) + garbage
    whole, pieces = FrameDecoder(60), FrameDecoder(60)
    first = drain(whole, [stream])
    assert drain(pieces, cut(stream, sizes)) == first
    assert pieces.fault == whole.fault
    assert first[: len(frames)] == frames
    assert len(pieces._kept) < 60 + HEADER_BYTES + 40 + len(stream) * (whole.fault is not None)


@settings(max_examples=200, deadline=None, derandomize=True)
@given(st.binary(max_size=100), CUTS)
def test_the_hello_phase_gives_one_frame_then_the_rest(rest: bytes, sizes: list[int]) -> None:
    """Before `open` the decoder returns only one small frame. The larger bound applies to what follows."""
    decoder = FrameDecoder(1000, hello_bytes_max=20)
    stream = encode_frame(FrameType.HELLO, b"hi") + encode_frame(FrameType.MESSAGE, rest)
    assert decoder.feed(stream) == [(FrameType.HELLO, b"hi")]
    assert decoder.open() == [(FrameType.MESSAGE, rest)]
    assert drain(decoder, cut(stream, sizes)) == [(FrameType.HELLO, b"hi"), (FrameType.MESSAGE, rest)]


def test_a_hello_beyond_its_bound_is_refused() -> None:
    """Before its hello, a peer may not send frames as large as a member's."""
    decoder = FrameDecoder(1000, hello_bytes_max=20)
    assert decoder.feed(encode_frame(FrameType.HELLO, bytes(21))) == []
    assert decoder.fault is FrameFault.TOO_BIG
    assert decoder.open() == []


def test_the_bound_itself_is_allowed_and_one_more_is_not() -> None:
    """The bound counts payload bytes."""
    assert FrameDecoder(100).feed(encode_frame(FrameType.MESSAGE, bytes(100))) == [(FrameType.MESSAGE, bytes(100))]
    decoder = FrameDecoder(100)
    assert decoder.feed(encode_frame(FrameType.MESSAGE, bytes(101))) == []
    assert decoder.fault is not None


def test_a_huge_length_is_refused_before_anything_is_buffered() -> None:
    """A header that announces 4 GiB costs no memory."""
    tracemalloc.start()
    try:
        decoder = FrameDecoder()
        assert decoder.feed(struct.pack(">IB", 0xFFFF_FFFF, FrameType.MESSAGE)) == []
        assert decoder.feed(bytes(1 << 20)) == []
        assert tracemalloc.get_traced_memory()[1] < 3 << 20
    finally:
        tracemalloc.stop()
    assert decoder.fault is FrameFault.TOO_BIG
    assert len(decoder._kept) == 0


def test_a_zero_length_and_an_unknown_type_are_errors() -> None:
    """Every frame needs a known type."""
    for header in (bytes(5), frame_header(0, 0), frame_header(200, 3) + b"abc"):
        decoder = FrameDecoder()
        assert decoder.feed(encode_frame(FrameType.PING, b"12345678") + header) == [(FrameType.PING, b"12345678")]
        assert decoder.fault is FrameFault.BAD_HEADER


def test_a_large_frame_in_small_pieces_is_parsed_once() -> None:
    """A frame may arrive one byte at a time. The decoder returns it when it is complete."""
    payload = bytes(range(256)) * 16
    decoder = FrameDecoder()
    frames = drain(decoder, [bytes([byte]) for byte in encode_frame(FrameType.MESSAGE, payload)])
    assert frames == [(FrameType.MESSAGE, payload)]
    assert type(frames[0][1]) is bytes
