"""The history of a run: the record of everything that happened. Runners write it, and checkers and reports read it.

A history is a list of plain dictionaries in chronological order. Events with the same time are ordered by their
position in the list. In `history.jsonl` each line is one event:

    index    0, 1, 2 ...                        time     nanoseconds since the run began
    type     invoke | ok | fail | info          process  an integer for a client, else text ("nemesis", "dataplane" ...)
    f        what it is about                   key      session id or null
    value    any JSON                           node     node id or null

An **op** consists of the `invoke` of a client and its completion. `ok` says that the op happened, `fail` that it did
not and never will, and `info` that its outcome is indeterminate. An op without a completion counts as `info` too. A
process runs one op at a time, and ends with its first `info`. An op that is retried under the same id is still one op,
from its first invoke to its last response.

If the id of an op is known ("node:incarnation:seq"), it is in `op_id`, either in the event or in its value. A migration
consists of several operations of the node, so it has a list in `op_ids`. `deadline_ms` is there too, in cluster time.

Events of other processes stand alone: `fault` and `heal`, `owns`, `packet`, `role`, `quorum`, `lease`, `final`. A
`final` has the final state of a node: {"sessions": [...], "events": [...], "head": hex, "index": n}. It can also be in
a file next to the history. `rules/tally.py` describes the events of the process "opening".

Writing and reading keep one line in memory at a time. A checker needs the whole history.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

Event = dict[str, Any]
Finals = Mapping[str, Mapping[str, Any]]  # by node

LINE_BYTES_MAX = 1 << 24  # a longer line is corrupt, and is never read in full
OPENING = "opening"  # the process of the fixed scenes before the random faults
OPENING_PREFIX = "opening-"  # of the ids of the opening's sessions. No workload uses such an id.
TYPES = ("invoke", "ok", "fail", "info")
READS = ("get", "get-local")
# These can set a binding.
BINDS = ("create", "revive", "login", "reattach", "reconnect", "resume", "failover", "take", "replace")
RECONNECTS = ("reconnect", "take")  # A host's reconnect spends its proof with one of these.
# These keep the session's handle. Each has its audit event.
WRITES = {"renew": "Renewed", "set_value": "ValueChanged", "rebind": "Rebound", "keep": "Thawed"}

_encode = json.JSONEncoder(separators=(",", ":"), ensure_ascii=True, check_circular=False).encode


class HistoryError(ValueError):
    """The history breaks the rules above. The message names the index or the line."""


# -- files -------------------------------------------------------------------------------------------------------------


class Writer:
    """Writes events to a file, numbers them, and ensures that time never goes backward.

    It is a context manager, which closes the file.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("w", encoding="ascii", buffering=1 << 16)
        self.count = 0
        self._time = 0

    def append(self, event: Event) -> Event:
        """Write an event, and return it with its index.

        Raises HistoryError if its time is earlier than the previous event's.
        """
        if event["time"] < self._time:
            raise HistoryError(f"index {self.count}: time {event['time']} after {self._time}")
        numbered = {**event, "index": self.count}
        self._file.write(_encode(numbered) + "\n")
        self.count += 1
        self._time = event["time"]
        return numbered

    def flush(self) -> None:
        """Flush buffered events to the file."""
        self._file.flush()

    def close(self) -> None:
        """Write everything and close the file."""
        self._file.close()

    def __enter__(self) -> Writer:
        return self

    def __exit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _tb: TracebackType | None
    ) -> None:
        self.close()


class Loaded(NamedTuple):
    """A history from a file. `torn` is empty, or describes the incomplete last line that was skipped."""

    events: list[Event]
    torn: str


class Reader:
    """Reads a file event by event. Afterwards `torn` says whether the last line was incomplete."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.torn = ""

    def __iter__(self) -> Iterator[Event]:
        """Yield the events. Raises HistoryError, with the line number, if a complete line is not an event."""
        with self._path.open("rb") as file:
            for number, line in enumerate(iter(lambda: file.readline(LINE_BYTES_MAX), b""), start=1):
                if not line.endswith(b"\n"):
                    if len(line) == LINE_BYTES_MAX:
                        raise HistoryError(f"{self._path}:{number}: longer than {LINE_BYTES_MAX} bytes")
                    self.torn = f"{self._path}:{number}: torn line of {len(line)} bytes skipped"
                    return
                yield _parse(line, f"{self._path}:{number}")


def _parse(line: bytes, place: str) -> Event:
    try:
        event = json.loads(line)
    except (ValueError, RecursionError) as problem:
        raise HistoryError(f"{place}: not JSON: {problem}") from None
    if not isinstance(event, dict):
        raise HistoryError(f"{place}: not an event")
    return event


def load(path: Path) -> Loaded:
    """Return a whole history from a file. Raises HistoryError if an index is wrong or time goes backward."""
    reader = Reader(path)
    events = list(reader)
    validate(events)
    return Loaded(events, reader.torn)


def write(path: Path, events: Iterable[Event]) -> int:
    """Write a whole history to a file. Returns the number of events."""
    with Writer(path) as writer:
        for event in events:
            writer.append(event)
        return writer.count


def validate(history: Sequence[Event]) -> None:
    """Raise HistoryError unless every event has its fields, the right index, and a time in order."""
    before = 0
    for index, event in enumerate(history):
        if event.get("index") != index:
            raise HistoryError(f"index {event.get('index')} where {index} was expected")
        time = event.get("time")
        if type(time) is not int or time < before:
            raise HistoryError(f"index {index}: time {time!r} after {before}")
        if event.get("type") not in TYPES or type(event.get("f")) is not str or "process" not in event:
            raise HistoryError(f"index {index}: type, f or process is missing or invalid")
        before = time


# -- ops ---------------------------------------------------------------------------------------------------------------


class Op:
    """An invoke and its completion.

    `call` and `ret` are their positions in the history. Without a `ret`, it is unknown when the op ended, or whether it
    did.
    """

    __slots__ = ("call", "completion", "invoke", "ret", "type")

    def __init__(self, call: int, invoke: Event) -> None:
        self.call = call
        self.invoke = invoke
        self.ret: int | None = None
        self.completion: Event | None = None
        self.type = "info"

    @property
    def f(self) -> str:
        """The requested operation, such as "reattach"."""
        return str(self.invoke["f"])

    @property
    def key(self) -> str | None:
        """The id of the session."""
        key: str | None = self.invoke.get("key")
        return key

    @property
    def node(self) -> str | None:
        """The node that received the request."""
        node: str | None = self.invoke.get("node")
        return node

    @property
    def index(self) -> int:
        """The index of the invoke."""
        return int(self.invoke.get("index", self.call))

    @property
    def args(self) -> Mapping[str, Any]:
        """The arguments of the op."""
        value = self.invoke.get("value")
        return value if isinstance(value, Mapping) else {}

    @property
    def session(self) -> Mapping[str, Any] | None:
        """The session in the response: the result of an `ok`, or the session that came with a `fail`."""
        value = None if self.completion is None else self.completion.get("value")
        if self.type == "fail" and isinstance(value, Mapping):
            value = value.get("session")
        return value if isinstance(value, Mapping) and "state_version" in value else None

    @property
    def reason(self) -> str | None:
        """Why the op failed, or why its outcome is unknown."""
        if self.completion is None or self.type == "ok":
            return None
        value = self.completion.get("value")
        reason = value.get("reason") if isinstance(value, Mapping) else None
        return reason or self.completion.get("error")

    @property
    def answer(self) -> str:
        """The response that the caller received, as readable text."""
        if self.completion is None:
            return "nothing"
        shown = None if self.session is None else session_words(self.session)
        if self.type == "ok":
            return shown or f"the value {self.completion.get('value')}"
        reason = self.reason or "nothing"
        return reason if shown is None else f"{reason} with {shown}"

    @property
    def is_read(self) -> bool:
        """Whether the op changes nothing."""
        return self.invoke["f"] in READS

    def field(self, name: str) -> Any:
        """Return a field such as `op_id`, wherever it is. The completion takes precedence over the invoke."""
        for event in (self.completion, self.invoke):
            if event is None:
                continue
            value = event.get("value")
            for place in (event, value):
                if isinstance(place, Mapping) and place.get(name) is not None:
                    return place[name]
        return None

    @property
    def op_ids(self) -> list[str]:
        """All of the op's ids in the log."""
        one = self.field("op_id")
        several = self.field("op_ids") or []
        return [str(op_id) for op_id in ([] if one is None else [one]) + [i for i in several if i != one]]

    def __str__(self) -> str:
        ends = "open" if self.completion is None else self.completion.get("index", self.ret)
        what = self.f if self.key is None else f"{self.f} of {self.key}"
        return f"{what} at {self.node} (events {self.index} to {ends}, {self.type})"


def pair(history: Sequence[Event]) -> list[Op]:
    """Return the ops of all clients, in the order of their invokes.

    Numbered processes are clients. Raises HistoryError, with the index, if a client breaks the rules above.
    """
    ops: list[Op] = []
    open_ops: dict[int, Op] = {}
    ended: set[int] = set()
    for position, event in enumerate(history):
        process = event.get("process")
        if type(process) is not int:
            continue
        kind = event.get("type")
        if kind == "invoke":
            if process in open_ops:
                raise HistoryError(f"index {position}: process {process} invokes while its {open_ops[process]}")
            if process in ended:
                raise HistoryError(f"index {position}: process {process} continues after an op of unknown outcome")
            open_ops[process] = op = Op(position, event)
            ops.append(op)
        elif kind in ("ok", "fail", "info"):
            _complete(open_ops.pop(process, None), position, event)
            if kind == "info":
                ended.add(process)
        else:
            raise HistoryError(f"index {position}: type {kind!r}")
    return ops


def _complete(op: Op | None, position: int, event: Event) -> None:
    if op is None:
        raise HistoryError(f"index {position}: process {event['process']} completes what it never invoked")
    for name in ("f", "key"):
        if event.get(name) != op.invoke.get(name):
            said = f"{name} {event.get(name)!r} completes {name} {op.invoke.get(name)!r}"
            raise HistoryError(f"index {position}: {said} of index {op.index}")
    op.completion = event
    op.type = event["type"]
    if op.type != "info":
        op.ret = position


def by_key(ops: Iterable[Op]) -> dict[str, list[Op]]:
    """Return the ops on each session."""
    keys: dict[str, list[Op]] = {}
    for op in ops:
        if op.key is not None:
            keys.setdefault(op.key, []).append(op)
    return keys


def end_of_opening(history: Iterable[Event]) -> int:
    """Return the time at which the opening of a run ended, or 0 if it had none. The load begins after that."""
    return max((event["time"] for event in history if event.get("process") == OPENING), default=0)


def binding_of(value: Any) -> str | None:
    """Return the transport id of a binding: of the id itself, of an object, or of a list of three fields."""
    if isinstance(value, Mapping):
        value = value.get("transport_id")
    elif isinstance(value, (list, tuple)):
        value = value[0] if value else None
    return None if value is None else str(value)


def session_words(session: Mapping[str, Any]) -> str:
    """Return a session as readable text."""
    binding = binding_of(session.get("binding"))
    bound = "no binding" if binding is None else f"binding {binding}"
    where = f"{session.get('state')} at {session.get('owner')}"
    value = "" if session.get("value") is None else f", value {session['value']}"
    return f"version {session['state_version']} (epoch {session.get('epoch')}, {where}, {bound}{value})"


def finals_of(history: Iterable[Event], finals: Finals | None) -> dict[str, Mapping[str, Any]]:
    """Return the final state of each node, from `finals` and from the history."""
    found: dict[str, Mapping[str, Any]] = {
        str(event["node"]): event["value"]
        for event in history
        if event.get("f") == "final" and isinstance(event.get("value"), Mapping)
    }
    found.update(finals or {})
    return dict(sorted(found.items()))


def sessions_of(final: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return the sessions in a node's final state, by id."""
    sessions = final.get("sessions") or ()
    if isinstance(sessions, Mapping):
        return dict(sessions)
    return {session["session_id"]: session for session in sessions}


__all__ = [
    "Event",
    "Finals",
    "HistoryError",
    "Loaded",
    "Op",
    "Reader",
    "Writer",
    "binding_of",
    "by_key",
    "end_of_opening",
    "finals_of",
    "load",
    "pair",
    "session_words",
    "sessions_of",
    "validate",
    "write",
]
