"""The framing of the worker protocol: one JSON object per line. Both ends use this, so it must not import the node."""

import asyncio
import json
from abc import ABC, abstractmethod
from binascii import a2b_base64, b2a_base64
from collections import defaultdict
from typing import Any, cast

import orjson

from raftstore.errors import InvalidArgument, Unavailable
from raftstore.types import Reason

WORKER_PATH = "/v1/worker"
WORKER_PROTOCOL = "raftstore-worker/1"  # the value of the Upgrade header

WORKER_LINE_BYTES_MAX = 16_384  # A longer request of a worker is refused.
WORKER_SKIPPED_BYTES_MAX = 1 << 20  # A longer line closes a worker's connection.
WORKER_UNSENT_BYTES_MAX = 32 << 20  # It is also closed if this much data is queued for a peer that does not read.
WORKER_CALLS_MAX = 4_096  # Calls of one worker at its node, and as many reads. Further ones get OVERLOADED.

READS = ("get", "sessions")  # the calls that change nothing
LEAVES = ("close", "logout")  # Their handle has already ended, so they are never refused for overload.

Message = dict[str, Any]


class ProtocolError(Exception):
    """The peer has sent something that the protocol does not allow."""


class CallCount:
    """Counts a worker's calls in flight.

    Reads have a limit of their own. In a storm they would otherwise take all places, and each reconnect that follows
    one of them would be refused.
    """

    def __init__(self) -> None:
        self._all = 0
        self._by_op: defaultdict[str, int] = defaultdict(int)  # A Counter runs Python code for each missing key.

    def add(self, op: str) -> None:
        """Count a call."""
        self._all += 1
        self._by_op[op] += 1

    def remove(self, op: str) -> None:
        """Stop counting a call."""
        self._all -= 1
        self._by_op[op] -= 1

    def of(self, op: str) -> int:
        """Return how many calls with this `op` are in flight."""
        return self._by_op[op]

    def is_full(self, op: str) -> bool:
        """Return whether one more call like this would exceed the limit."""
        reads = self._by_op["get"]
        return (reads if op == "get" else self._all - reads) >= WORKER_CALLS_MAX


def too_many_calls() -> Unavailable:
    """Return the error for a call beyond that limit."""
    return Unavailable(Reason.OVERLOADED, f"this worker has {WORKER_CALLS_MAX} calls in progress; try again")


class Lines(asyncio.Protocol, ABC):
    """One end of a connection. It handles messages in order, and writes once per event loop iteration.

    It needs only `write`, `get_write_buffer_size`, `close` and `abort` from its transport.
    """

    takes_long_lines = False  # whether it accepts lines beyond WORKER_LINE_BYTES_MAX, as a page of sessions needs

    def __init__(self) -> None:
        self.is_connected = False
        self._loop = asyncio.get_running_loop()
        self._unread = b""
        self._unsent: list[bytes] = []

    @abstractmethod
    def received(self, message: Message) -> None:
        """Handle one message. Raise ProtocolError to close the connection."""

    @abstractmethod
    def broken(self, problem: str) -> None:
        """Report why this end is about to close the connection."""

    def garbled(self, line: bytes, problem: str) -> None:
        """Handle a line that is too long, or is not strict JSON. Skipping it could mean missing an event."""
        raise ProtocolError(f"a line {problem}")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's class does not derive from asyncio's
        self.is_connected = True

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_connected = False

    def data_received(self, data: bytes) -> None:
        if not self.is_connected:
            return
        *lines, self._unread = (self._unread + data).split(b"\n")
        try:
            for line in lines:
                self._read_line(line)
            _check_length(self._unread)
        except ProtocolError as problem:
            self.hang_up(str(problem))

    def _read_line(self, line: bytes) -> None:
        if len(line) > WORKER_LINE_BYTES_MAX:
            _check_length(line)
            if not self.takes_long_lines:
                self.garbled(line, f"is longer than {WORKER_LINE_BYTES_MAX} bytes")
                return
        try:
            message = orjson.loads(line)
        except orjson.JSONDecodeError as problem:
            self.garbled(line, f"is not JSON in UTF-8: {problem}")
            return
        if type(message) is not dict:
            raise ProtocolError("a line is not a JSON object")
        self.received(message)

    def send(self, message: Message) -> None:
        """Queue a message behind all earlier ones. Without a connection it is dropped.

        Raises InvalidArgument, and queues nothing, if JSON cannot represent it.
        """
        if not self.is_connected:
            return
        try:
            line = orjson.dumps(message, option=orjson.OPT_APPEND_NEWLINE)
        except orjson.JSONEncodeError as problem:
            raise InvalidArgument(_unencodable_key(message), f"cannot be sent: {problem}") from None
        if not self._unsent:
            self._loop.call_soon(self.flush)
        self._unsent.append(line)

    def flush(self) -> None:
        """Write the queued messages now."""
        self._write()
        if self.is_connected and self.transport.get_write_buffer_size() > WORKER_UNSENT_BYTES_MAX:
            self.hang_up(f"more than {WORKER_UNSENT_BYTES_MAX} bytes are waiting for the other end to read them")

    def hang_up(self, problem: str) -> None:
        """Abort the connection because of a problem, without waiting for the peer to read."""
        if self.is_connected:
            self.broken(problem)
            self._write()
            self.is_connected = False
            self.transport.abort()

    def _write(self) -> None:
        unsent, self._unsent = self._unsent, []
        if unsent and self.is_connected:
            self.transport.write(b"".join(unsent))


def _unencodable_key(message: Message) -> str:
    for key, value in message.items():
        try:
            orjson.dumps(value)
        except orjson.JSONEncodeError:
            return key
    return "line"


def _check_length(line: bytes) -> None:
    if len(line) > WORKER_SKIPPED_BYTES_MAX:
        raise ProtocolError(f"a line is longer than {WORKER_SKIPPED_BYTES_MAX} bytes")


def salvaged(line: bytes) -> Message | None:
    """Return a garbled line as a message if its structure is intact. Its strings may be damaged."""
    try:
        message = json.loads(line.decode(errors="replace"), strict=False)
    except ValueError, RecursionError:
        return None
    return message if type(message) is dict else None


def encoded(value: bytes | None) -> str | None:
    """Encode bytes for a message."""
    return None if value is None else b2a_base64(value, newline=False).decode()


def decoded(message: Message, field: str) -> bytes | None:
    """Return the bytes in a field, or None if it is absent or null. Raises InvalidArgument."""
    text = message.get(field)
    try:
        return None if text is None else a2b_base64(text, strict_mode=True)
    except TypeError, ValueError:
        raise InvalidArgument(field, "must be a Base64 string: standard, padded, and on one line") from None
