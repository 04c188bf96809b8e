"""Reads the directory of a run for its pages and plots, tolerating missing or damaged files.

A report is needed most when something went wrong, so nothing in this module raises on damaged input. It adds a sentence
to `missing` and keeps what it has read so far. Checkers are stricter: they reject such a history.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from jepsen_like.checkers.availability import Fault, faults
from jepsen_like.checkers.coverage import lines
from jepsen_like.checkers.verdict import ErrorKind, Valid, Verdict
from jepsen_like.history import TYPES, Event, HistoryError, Op, Reader

FINAL_BYTES_MAX = 256 << 20  # A larger final state of a node is skipped, with a note on the page.
RESULT_BYTES_MAX = 64 << 20

_NUMBERS = re.compile(r"(\d+)")


@dataclass
class Material:
    """The input for a run's pages and plots."""

    directory: Path
    events: list[Event] = field(default_factory=list)
    ops: list[Op] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    test: dict[str, Any] = field(default_factory=dict)
    results: dict[str, Any] = field(default_factory=dict)
    checks: list[Verdict] = field(default_factory=list)
    covered: list[str] = field(default_factory=list)  # what the run covered, in words
    finals: dict[str, dict[str, Any]] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)

    @property
    def valid(self) -> Any:
        """True, False or "unknown". Without results it is "unknown", because nothing was proved."""
        return valid_of(self.results)

    @property
    def name(self) -> str:
        """The run's display name."""
        return str(self.test.get("name") or self.test.get("workload") or self.directory.name)

    @property
    def end_ns(self) -> int:
        """The time of the last event."""
        return int(self.events[-1]["time"]) if self.events else 0

    @property
    def nodes(self) -> list[str]:
        """The run's configured nodes, followed by any others that appear in events."""
        data = [str(node) for node in _list(self.test.get("nodes"))]
        seen = {str(event["node"]) for event in self.events if event.get("node") is not None}
        return data + sorted(seen - set(data), key=natural)


def read(directory: Path) -> Material:
    """Read whatever exists of a run. Never raises because of the files' contents."""
    found = Material(directory)
    found.results = _object(directory / "results.json", RESULT_BYTES_MAX, found.missing)
    found.test = _object(directory / "test.json", RESULT_BYTES_MAX, found.missing)
    found.events = _events(directory / "history.jsonl", found.missing)
    found.ops = pair_leniently(found.events)
    found.faults = _faults(found.events, found.missing)
    found.checks = checks_of(found.results)
    found.covered = _covered(found.results)
    for path in sorted((directory / "final").glob("*.json")):
        found.finals[path.stem] = _object(path, FINAL_BYTES_MAX, found.missing)
    if not found.finals:
        found.missing.append("final/ is empty: no node reported its final state")
    return found


def _object(path: Path, bytes_max: int, missing: list[str]) -> dict[str, Any]:
    try:
        if path.stat().st_size > bytes_max:
            raise ValueError(f"larger than {bytes_max} bytes")
        value = json.loads(path.read_text())
        if not isinstance(value, dict):
            raise ValueError("not an object")
    except FileNotFoundError:
        missing.append(f"{path.name} is missing")
    except (OSError, ValueError, RecursionError) as problem:
        missing.append(f"{path.name} cannot be read: {problem}")
    else:
        return value
    return {}


def _events(path: Path, missing: list[str]) -> list[Event]:
    """Return the history up to its first damaged line, without the events that lack a valid time."""
    events: list[Event] = []
    left_out = 0
    reader = Reader(path)
    try:
        for position, event in enumerate(reader):
            if not _is_event(event):
                left_out += 1
                continue
            event.setdefault("index", position)
            events.append(event)
    except FileNotFoundError:
        missing.append(f"{path.name} is missing")
    except (OSError, HistoryError) as problem:
        missing.append(f"{path.name} was read up to event {len(events)}: {problem}")
    if reader.torn:
        missing.append(reader.torn.removeprefix(f"{path.parent}/"))
    if left_out:
        missing.append(f"{path.name}: {left_out} lines without time, type, f or process were skipped")
    events.sort(key=lambda event: int(event["time"]))  # stable: ties keep their order
    return events


def _faults(events: Sequence[Event], missing: list[str]) -> list[Fault]:
    try:
        return faults(events)
    except (TypeError, ValueError) as problem:
        missing.append(f"faults cannot be read: {problem}")
        return []


def _is_event(event: Event) -> bool:
    time = event.get("time")
    index = event.get("index", 0)
    is_placed = type(time) is int and time >= 0 and type(index) is int
    return is_placed and event.get("type") in TYPES and isinstance(event.get("f"), str) and "process" in event


def pair_leniently(events: Iterable[Event]) -> list[Op]:
    """Return the ops of clients, in the order of their invokes. Skips what a checker would reject."""
    ops: list[Op] = []
    open_ops: dict[int, Op] = {}
    for position, event in enumerate(events):
        process = event["process"]
        if type(process) is not int:
            continue
        if event["type"] == "invoke":
            open_ops[process] = op = Op(position, event)
            ops.append(op)
        elif process in open_ops:
            op = open_ops.pop(process)
            op.ret = position
            op.completion = event
            op.type = event["type"]
    return ops


def checks_of(results: Mapping[str, Any]) -> list[Verdict]:
    """Return the verdicts of the checkers, failures first. Skips damaged parts."""
    data = results.get("checkers")
    checks = [_check(str(name), value) for name, value in _dict(data).items() if isinstance(value, Mapping)]
    order = {False: 0, "unknown": 1, True: 2, "not checked": 3}
    return sorted(checks, key=lambda check: order[check.valid])


def _covered(results: Mapping[str, Any]) -> list[str]:
    try:
        return lines(results["covered"])
    except AttributeError, KeyError, TypeError:  # not checked yet, or damaged
        return []


def _check(name: str, data: Mapping[str, Any]) -> Verdict:
    kinds = [
        ErrorKind(str(kind.get("what")), int(kind["total"]), [str(text) for text in _list(kind.get("examples"))])
        for kind in _list(data.get("kinds"))
        if isinstance(kind, Mapping) and type(kind.get("total")) is int
    ]
    valid: Valid = "not checked" if data.get("valid") == "not checked" else valid_of(data)
    why = str(data.get("why") or "")
    remark = str(data.get("remark") or "")
    return Verdict(valid, name, kinds, why, _dict(data.get("stats")), remark)


def valid_of(data: Mapping[str, Any]) -> bool | Literal["unknown"]:
    """Whether a run passed. Anything but True and False is "unknown", because it is not a verdict."""
    valid = data.get("valid")
    return valid if valid is True or valid is False else "unknown"


def _list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, (list, tuple)) else []


def _dict(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}


def natural(text: str) -> list[tuple[int, int, str]]:
    """Return a sort key that puts s9 before s10."""
    return [(0, int(part), "") if part.isdigit() else (1, 0, part) for part in _NUMBERS.split(text) if part]


__all__ = ["Material", "checks_of", "natural", "pair_leniently", "read", "valid_of"]
