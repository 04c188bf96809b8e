"""A worker's calls, and the lines in which new ones wait until the node can start them.

Waiting in the worker costs nothing. Waiting at the node ends in a refusal after a few seconds, and each refusal costs
both sides CPU time, and leaves garbage whose collection pauses the thread that renews the deadline. So the node gets
only as many logins, reconnects and reads as it can finish soon. The writes of handles never wait here.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from raftstore.errors import Unavailable
from raftstore.host.handle import BaseHandle
from raftstore.host.slots import may_queue_ms
from raftstore.host.worker.link import NodeLink
from raftstore.protocol.worker_wire import CallCount, Message
from raftstore.types import Reason

# How many logins and reconnects a `WorkerHost` sends to its node at once. The others wait in the worker. It is twice
# what the node runs at once, because some wait there for a lease or a release, and must not hold up the others.
WORKER_BINDS_SENT_MAX = 1_024
WORKER_READS_SENT_MAX = 512  # How many reads it sends at once. A node runs no more, so others would only queue there.
WORKER_ENDS_SENT_MAX = 16  # How many calls of `end` it sends at once. They have their own line, and delay no client.
# How many pages of sessions it requests at once, also in a line of their own. At their largest, the responses stay
# below WORKER_UNSENT_BYTES_MAX.
WORKER_PAGES_SENT_MAX = 16
# How many logins and reconnects may wait in a `WorkerHost`, and as many of each other call. More get OVERLOADED.
WORKER_WAITING_MAX = 65_536
# How long a read or an `end` without a timeout may wait in a `WorkerHost`. It then gets OVERLOADED.
WORKER_READ_WAIT_MS = 60_000
# How long a login or a reconnect without a timeout may wait in a `WorkerHost`. That is short, because a late one could
# disconnect a client that has given up and connected elsewhere.
WORKER_BIND_WAIT_MS = 6_000

BINDS = ("login", "reconnect")

Result = Message | BaseHandle | Exception


@dataclass(eq=False, slots=True)
class Call:
    """One request, from its caller to the node and back. `handle` is set if the request is for one."""

    request: Message
    session_id: str | None
    handle: BaseHandle | None = None
    is_urgent: bool = False  # whether a write or a release depends on it, so that it must not wait for its turn
    may_wait_for_release: bool = False
    deliver: Callable[[Result], object] | None = None  # None once the caller has its result, or has gone
    link: NodeLink | None = None  # set when it is sent
    held_since_ns: int | None = None  # set if it has had to wait for its turn
    timer: asyncio.TimerHandle | None = None
    result: Result | None = None

    def finish(self, result: Result | None) -> None:
        """Give the caller its result, unless it has one. None means that it has gone."""
        deliver, self.deliver = self.deliver, None
        self.cancel_timer()
        if deliver is not None and result is not None:
            self.result = result
            deliver(result)

    def cancel_timer(self) -> None:
        """Cancel the timer that would end the call, if it has one."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def why_overtaken(self, answer: Message, now_ns: int) -> Unavailable | None:
        """Return the error for a read that is older than a reconnect may be, if its client has connected since.

        The reconnect that follows the read would evict that client. One that is still waiting keeps its turn.
        """
        connected_ms_ago = answer.get("connected_ms_ago")
        if self.held_since_ns is None or connected_ms_ago is None:
            return None
        age_ms = (now_ns - self.held_since_ns) // 1_000_000
        if age_ms <= WORKER_BIND_WAIT_MS or age_ms <= connected_ms_ago:
            return None
        detail = f"the call has waited {age_ms} ms, and its client has connected in the meantime; drop this request"
        return Unavailable(Reason.OVERLOADED, detail)

    @property
    def may_wait_ms(self) -> int:
        """How long it may wait for its turn. The node would refuse a call that had less of its timeout left."""
        if (timeout_ms := self.request["timeout_ms"]) is not None:
            return may_queue_ms(timeout_ms)
        return WORKER_BIND_WAIT_MS if self.request["op"] in BINDS else WORKER_READ_WAIT_MS


class WaitingCalls:
    """The logins, reconnects, reads and ends that have not been sent. `in_flight` counts the calls that have.

    Reads go last, because a reconnect starts with one, and work that has begun should finish first. Any thread may call
    `is_full`. The rest is for the connection's loop.
    """

    def __init__(self, in_flight: CallCount) -> None:
        self._in_flight = in_flight
        self._binds: OrderedDict[Call, int] = OrderedDict()  # Each has the time at which it began to wait.
        self._reads: OrderedDict[Call, int] = OrderedDict()
        self._ends: OrderedDict[Call, int] = OrderedDict()
        self._pages: OrderedDict[Call, int] = OrderedDict()
        self._lines = {"login": self._binds, "get": self._reads, "end": self._ends, "sessions": self._pages}

    def __len__(self) -> int:
        return len(self._binds) + len(self._reads) + len(self._ends) + len(self._pages)

    def __bool__(self) -> bool:
        return any(self._lines.values())

    def _line_of(self, op: str) -> OrderedDict[Call, int]:
        return self._lines.get(op, self._binds)

    def is_full(self, op: str) -> bool:
        """Return whether no more calls like this may wait."""
        return len(self._line_of(op)) >= WORKER_WAITING_MAX

    def must_wait(self, op: str) -> bool:
        """Return whether a new call like this has to join its line."""
        return bool(self._line_of(op)) or not self._has_room(op)

    def _has_room(self, op: str) -> bool:
        in_flight = self._in_flight
        if in_flight.is_full(op):
            return False
        if op == "get":
            return not self._binds and in_flight.of("get") < WORKER_READS_SENT_MAX
        if op == "end":
            return in_flight.of("end") < WORKER_ENDS_SENT_MAX
        if op == "sessions":
            return in_flight.of("sessions") < WORKER_PAGES_SENT_MAX
        return in_flight.of("login") + in_flight.of("reconnect") < WORKER_BINDS_SENT_MAX

    def add(self, call: Call, now_ns: int) -> None:
        """Put a call at the end of its line."""
        self._line_of(call.request["op"])[call] = now_ns

    def discard(self, call: Call) -> None:
        """Remove a call if it is waiting."""
        self._line_of(call.request["op"]).pop(call, None)

    def pop_due(self) -> Iterator[tuple[Call, int]]:
        """Remove and yield each call whose turn has come, and since when it has waited. Send it before the next."""
        for op, line in self._lines.items():
            while line and self._has_room(op):
                yield line.popitem(last=False)

    def pop_all(self) -> list[Call]:
        """Remove and return all calls."""
        calls = [call for line in self._lines.values() for call in line]
        for line in self._lines.values():
            line.clear()
        return calls


def too_many_waiting() -> Unavailable:
    """Return the error for a call whose line is full."""
    detail = f"{WORKER_WAITING_MAX} such calls are waiting in this worker; let the client back off"
    return Unavailable(Reason.OVERLOADED, detail)


def waited_too_long(waited_ms: int) -> Unavailable:
    """Return the error for a call whose turn has not come in time."""
    detail = f"the call has waited {waited_ms} ms in this worker, behind other calls; let the client back off"
    return Unavailable(Reason.OVERLOADED, detail)
