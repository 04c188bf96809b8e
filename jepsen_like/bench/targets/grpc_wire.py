"""As much of gRPC as the benchmark needs: many concurrent unary calls over one HTTP/2 connection without TLS.

A call costs a fraction of the CPU time that a general-purpose client needs, so that the server is measured. Requests
are frames with precomputed headers. All frames of one turn of the event loop are written together. Response headers are
not decoded, so this keeps no header compression state. It tells the server to use none.

The formats are in RFC 9113 (frames and flow control), in RFC 7541 (headers), and in the description of gRPC over
HTTP/2.
"""

import asyncio
import struct
from collections import deque

DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
CONTINUATION = 9
END_STREAM = 1
ACK = 1
END_HEADERS = 4
PADDED = 8
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
WINDOW_BYTES = 1 << 30
FIRST_WINDOW_BYTES = 65_535  # the initial flow control window
FRAME_BYTES_MAX = 16_384
_PREFIX = struct.Struct(">BI")  # of a gRPC message: not compressed, length


class CallFailed(Exception):  # noqa: N818 - says what happened
    """The call got no response, or one without a message."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Return an HTTP/2 frame."""
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def request_headers(path: str, authority: str) -> bytes:
    """Return the encoded headers of a call."""
    fields = b"\x83\x86" + b"\x04" + _text(path) + b"\x01" + _text(authority)
    return fields + b"\x0f\x10" + _text("application/grpc") + b"\x00" + _text("te") + _text("trailers")


def _text(value: str) -> bytes:
    encoded = value.encode("ascii")
    assert len(encoded) < 127
    return bytes([len(encoded)]) + encoded


class GrpcConnection(asyncio.Protocol):
    """One connection to a server, for many concurrent calls. When it closes, all calls fail."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.WriteTransport | None = None
        self._input = bytearray()
        self._output: list[bytes] = []
        self._waiting: deque[tuple[int, bytes]] = deque()  # bodies blocked by flow control
        self._window = FIRST_WINDOW_BYTES
        self._received = 0  # bytes received since the last window update
        self._next_stream = 1
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._bodies: dict[int, bytes] = {}

    def call(self, headers: bytes, message: bytes) -> asyncio.Future[bytes]:
        """Send a request. The result is the response message."""
        stream = self._next_stream
        self._next_stream += 2
        future: asyncio.Future[bytes] = self._loop.create_future()
        if self._transport is None or self._transport.is_closing():
            future.set_exception(CallFailed("not connected"))
            return future
        self._calls[stream] = future
        body = _PREFIX.pack(0, len(message)) + message
        assert len(body) <= FRAME_BYTES_MAX
        self._write(frame(HEADERS, END_HEADERS, stream, headers))
        self._waiting.append((stream, body))
        self._send_bodies()
        return future

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()

    def _send_bodies(self) -> None:
        while self._waiting and len(self._waiting[0][1]) <= self._window:
            stream, body = self._waiting.popleft()
            self._window -= len(body)
            self._write(frame(DATA, END_STREAM, stream, body))

    def _write(self, data: bytes) -> None:
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output.append(data)

    def _flush(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join(self._output))
        self._output.clear()

    # ---- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport) or hasattr(transport, "write")
        self._transport = transport  # type: ignore[assignment]  # uvloop's has no such base
        # header table 0, no push, first window of each stream
        settings = struct.pack(">HIHIHI", 1, 0, 2, 0, 4, WINDOW_BYTES)
        more = struct.pack(">I", WINDOW_BYTES)
        self._write(PREFACE + frame(SETTINGS, 0, 0, settings) + frame(WINDOW_UPDATE, 0, 0, more))

    def connection_lost(self, problem: Exception | None) -> None:
        for future in self._calls.values():
            if not future.done():
                future.set_exception(CallFailed(f"connection lost: {problem}"))
        self._calls.clear()

    def data_received(self, data: bytes) -> None:
        self._input += data
        buffer = self._input
        at = 0
        end = len(self._input)
        while end - at >= 9:
            size = int.from_bytes(buffer[at : at + 3], "big")
            if end - at - 9 < size:
                break
            kind = buffer[at + 3]
            flags = buffer[at + 4]
            stream = int.from_bytes(buffer[at + 5 : at + 9], "big") & 0x7FFF_FFFF
            self._on_frame(kind, flags, stream, bytes(buffer[at + 9 : at + 9 + size]))
            at += 9 + size
        del buffer[:at]

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == DATA:
            assert not flags & PADDED
            self._bodies[stream] = self._bodies.get(stream, b"") + payload
            self._count_received(len(payload))
            if flags & END_STREAM:
                self._finish(stream)
        elif kind == HEADERS:
            if flags & END_STREAM:
                self._finish(stream)
        elif kind == RST_STREAM:
            self._bodies.pop(stream, None)
            self._finish(stream)
        elif kind == SETTINGS and not flags & ACK:
            self._write(frame(SETTINGS, ACK, 0))
        elif kind == PING and not flags & ACK:
            self._write(frame(PING, ACK, 0, payload))
        elif kind == WINDOW_UPDATE and stream == 0:
            self._window += int.from_bytes(payload, "big")
            self._send_bodies()
        elif kind == GOAWAY:
            self.close()

    def _count_received(self, size: int) -> None:
        self._received += size
        if self._received >= WINDOW_BYTES // 2:
            self._write(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", self._received)))
            self._received = 0

    def _finish(self, stream: int) -> None:
        """Complete a call. It fails if the response contains no complete message. Only the headers would say why."""
        future = self._calls.pop(stream, None)
        body = self._bodies.pop(stream, b"")
        if future is None or future.done():
            return
        if len(body) < _PREFIX.size or _PREFIX.unpack_from(body) != (0, len(body) - _PREFIX.size):
            future.set_exception(CallFailed("refused by the server"))
        else:
            future.set_result(body[_PREFIX.size :])
