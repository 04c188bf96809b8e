"""Decides which API callers get a connection slot, and responds to those that do not.

A node serves a limited number of callers at a time. A caller gets a slot when the head of its first request has
arrived, and keeps it until it disconnects or stays idle for too long:

    accepted -> TLS -> head of the first request -> a slot is free: the caller is served
                                                 -> none is free: a health check or an operator's command is
                                                    answered, others get 503

- A caller that sends nothing, or sends slowly, holds no slot. Until it has one it counts as an unauthenticated
  connection, and the listener closes the oldest of those if there are too many.
- A health check always gets a response, even if no slot is free, because a supervisor restarts a node that does not
  respond. Such a check gets a single response, within a bounded time. If there are too many of them, a new one evicts
  the oldest.
- Workers keep their slots for as long as they are connected, so they may take them all. A few spare slots therefore let
  an operator drain the node, back it up or change the cluster. Each serves a single request, so none can be leaked.
"""

import asyncio
import json
import re
from collections import Counter
from collections.abc import Callable
from typing import Any, cast

from raftstore.transport.certs import OPERATOR
from raftstore.transport.interfaces import Accepted
from raftstore.transport.tls import ApiUser, NoAccess

HEAD_TIMEOUT_S = 5.0  # after the TLS handshake, the head of the first request must arrive within this time
HEAD_BYTES_MAX = 16_384
ANSWER_TIMEOUT_S = 3.0  # how long a caller without a slot has to receive its response
CHECKS_MAX = 64  # concurrent health checks when no slot is free; beyond that, the oldest is closed
COMMANDS_MAX = 8  # concurrent commands of operators when no slot is free; further ones get 503
CONFIGURED_LIMIT = "limits.api_connections_max"
DESCRIPTOR_LIMIT = "the node's limit on open files (ulimit -n, or LimitNOFILE)"

_HEALTH_CHECK = re.compile(rb"(GET|HEAD) /(livez|readyz|settledz|metrics|v1/status)[ ?]")
_COMMAND = re.compile(rb"(GET|POST) /v1/(node/(un)?drain|leader/transfer|failover|snapshot|bootstrap|map|table)[ ?]")


def _refusal(head: str, body: str) -> bytes:
    fixed = "Content-Type: application/json\r\nConnection: close"
    return f"HTTP/1.1 {head}\r\n{fixed}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


HEAD_TOO_LONG = _refusal(
    "431 Request Header Fields Too Large",
    f'{{"outcome":"invalid","field":"headers","problem":"longer than {HEAD_BYTES_MAX} bytes"}}\n',
)

ExtraInfo = Callable[[str], Any]  # the `get_extra_info` of a transport, whose result depends on the name


def _forbidden(problem: str) -> bytes:
    body = json.dumps({"outcome": "forbidden", "problem": problem}, separators=(",", ":"))
    return _refusal("403 Forbidden", body + "\n")


def _overloaded(detail: str) -> bytes:
    body = json.dumps({"outcome": "unavailable", "reason": "OVERLOADED", "detail": detail}, separators=(",", ":"))
    return _refusal("503 Service Unavailable\r\nRetry-After: 1", f"{body}\n")


class ConnectionSlots:
    """The callers currently being served, and the health checks and commands that have no slot.

    At most `slots_max` callers are served, and at most `slots_of_one_max` per user. `identify` returns the user who
    opened a connection, or why the caller must not be served. `serve` creates an HTTP protocol for a caller.
    `refused` is called for each caller that gets no slot. It is told the `limit` from which both numbers come.
    """

    def __init__(
        self,
        slots_max: int,
        slots_of_one_max: int,
        identify: Callable[[ExtraInfo], ApiUser | NoAccess],
        serve: Callable[[], asyncio.Protocol],
        refused: Callable[[], None],
        limit: str = CONFIGURED_LIMIT,
    ) -> None:
        self.identify = identify
        self.serve = serve
        self.refused = refused
        self.taken: set[ApiConnection] = set()
        self._by_user: Counter[str] = Counter()  # how many slots each user has
        self.checks: dict[asyncio.BaseProtocol, ApiConnection] = {}  # by HTTP protocol, oldest first
        self.commands: dict[asyncio.BaseProtocol, ApiConnection] = {}  # by HTTP protocol
        self._slots_max = slots_max
        self._slots_of_one_max = slots_of_one_max
        self._limit = limit

    def take(self, caller: ApiConnection) -> bool:
        """Give the caller a slot if one is free, and return whether it has one."""
        user = caller.user.name
        if len(self.taken) >= self._slots_max or self._by_user[user] >= self._slots_of_one_max:
            return False
        self.taken.add(caller)
        self._by_user[user] += 1
        return True

    def why_full(self) -> str:
        """Return which limit a caller without a slot has met."""
        if len(self.taken) >= self._slots_max:
            what = f"this socket serves at most {self._slots_max} connections"
        else:
            what = f"one certificate may hold at most {self._slots_of_one_max} connections"
        return f"{what}; close unused ones, or raise {self._limit} and restart the node"

    def leave(self, caller: ApiConnection) -> None:
        """Free the caller's slot, if it has one."""
        if caller in self.taken:
            self.taken.remove(caller)
            self._by_user -= Counter([caller.user.name])

    def is_single_use(self, http: asyncio.BaseProtocol) -> bool:
        """Return whether this connection has no slot, and so gets only one response."""
        return http in self.checks or http in self.commands

    def identify_again(self) -> None:
        """Disconnect all callers that are no longer authorized."""
        for connection in (*self.taken, *self.checks.values(), *self.commands.values()):
            if isinstance(connection.identify(), NoAccess):
                connection.hang_up()


class ApiConnection(Accepted):
    """One connection to the API.

    It reads the head of the first request itself. If the caller is served, it passes that head and everything after it
    to aiohttp's HTTP protocol.
    """

    user: ApiUser  # set when the head of the first request has arrived

    def __init__(self, slots: ConnectionSlots) -> None:
        super().__init__()
        self.left = asyncio.get_running_loop().create_future()  # cancelled when the caller disconnects
        self._slots = slots
        self._head = b""
        self._http: asyncio.Protocol | None = None  # set when the caller is served
        self._upgraded: asyncio.Protocol | None = None  # receives the data instead after an HTTP Upgrade
        self._is_refused = False

    # --- asyncio's side

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's class does not derive from asyncio's
        self._deadline = asyncio.get_running_loop().call_later(HEAD_TIMEOUT_S, self.hang_up)

    def data_received(self, data: bytes) -> None:
        if self._upgraded is not None:
            self._upgraded.data_received(data)
        elif self._http is not None:
            self._http.data_received(data)
        elif not self._is_refused:
            self._read_head(data)

    def eof_received(self) -> bool | None:
        return None if self._http is None else self._http.eof_received()

    def pause_writing(self) -> None:
        if self._http is not None:
            self._http.pause_writing()

    def resume_writing(self) -> None:
        if self._http is not None:
            self._http.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._slots.leave(self)
        self.left.cancel()
        self.end_greeting()
        if self._http is not None:
            self._slots.checks.pop(self._http, None)
            self._slots.commands.pop(self._http, None)
            self._http.connection_lost(exc)
        if self._upgraded is not None:
            self._upgraded.connection_lost(exc)

    def upgrade(self, protocol: asyncio.Protocol) -> None:
        """Pass all further bytes to another protocol. The caller keeps its slot and its identity."""
        self._upgraded = protocol
        protocol.connection_made(self._transport)

    # --- the first request

    def _read_head(self, data: bytes) -> None:
        self._head = (self._head + data).lstrip(b"\r\n")  # HTTP allows blank lines before a request
        news = self._head[-len(data) - 3 :]  # the blank line may start in data that arrived earlier
        if b"\n\r\n" in news or b"\n\n" in news:
            self._decide()
        elif len(self._head) > HEAD_BYTES_MAX:
            self._refuse(HEAD_TOO_LONG)

    def _decide(self) -> None:
        """The head is complete. Serve the caller, answer its health check or command, or refuse it."""
        slots = self._slots
        user = self.identify()
        if isinstance(user, NoAccess):
            self._refuse(_forbidden(user.why))
        elif slots.take(self):
            self.end_greeting()
            self._serve(slots.serve())
        elif _HEALTH_CHECK.match(self._head):
            if len(slots.checks) >= CHECKS_MAX:
                next(iter(slots.checks.values())).hang_up()
            self._end_within(ANSWER_TIMEOUT_S)
            http = slots.serve()
            slots.checks[http] = self
            self._serve(http)
        elif user.role == OPERATOR and _COMMAND.match(self._head) and len(slots.commands) < COMMANDS_MAX:
            self.end_greeting()
            http = slots.serve()
            slots.commands[http] = self
            self._serve(http)
        else:
            slots.refused()
            self._refuse(_overloaded(slots.why_full()))

    def identify(self) -> ApiUser | NoAccess:
        """Identify the caller, and return its user or why it must not be served."""
        user = self._slots.identify(self._transport.get_extra_info)
        if isinstance(user, ApiUser):
            self.user = user
        return user

    def _serve(self, http: asyncio.Protocol) -> None:
        self._http = http
        http.connection_made(self._transport)
        http.data_received(self._head)
        self._head = b""

    def _refuse(self, answer: bytes) -> None:
        self._is_refused = True
        self._end_within(ANSWER_TIMEOUT_S)
        self._transport.write(answer)
        if self._transport.can_write_eof():
            # Let the caller close. If we closed with unread data, the kernel would reset the connection, and the caller
            # could lose the response.
            self._transport.write_eof()
        else:
            self._transport.close()

    # --- closing

    def hang_up(self) -> None:
        """Abort the connection. If it is a health check, its place is free immediately."""
        if self._http is not None:
            self._slots.checks.pop(self._http, None)
        self._transport.abort()

    def _end_within(self, seconds: float) -> None:
        self._deadline.cancel()
        self._deadline = asyncio.get_running_loop().call_later(seconds, self.hang_up)
