"""Exports a history in Jepsen's format (`history.edn`), one map per line, so that third-party checkers can analyze it.

Knossos, Jepsen's linearizability checker, pairs each completion with the invocation of the same process. Its models see
only `:f` and `:value`, and an op that failed must repeat the `:value` of its invocation, so the export moves some
fields of client ops:

    :value    the arguments and the `:node`, and in an `:ok` the `:result` too
    top level `:key`, and in a `:fail` or an `:info` the caller's result: `:reason`, `:session`, `:error`

Events that no client caused become `:info`, as from a nemesis, and keep their own type as `:outcome`. They complete
nothing, and Knossos would look for their invocation.
"""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, TextIO

from jepsen_like.history import Event

_KEYWORD = re.compile(r"[A-Za-z*!_?][A-Za-z0-9*!_?.+-]*\Z")
_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_SPECIAL = re.compile(r'["\\\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]')
_LONG_MAX = 2**63 - 1
_AS_KEYWORDS = ("type", "f", "process", "error", "outcome", "reason")
_ORDER = ("index", "time", "type", "process", "f", "key", "value", "node", "error")


def export(events: Iterable[Event], out: TextIO) -> int:
    """Write events as EDN, one per line, and return how many there were.

    This keeps only one event in memory, and the open op of each client.
    """
    asked: dict[int, dict[str, Any]] = {}
    count = 0
    for event in events:
        process = event.get("process")
        if type(process) is int:
            is_begin = event["type"] == "invoke"
            if is_begin:
                asked[process] = {**_fields(event.get("value")), "node": event.get("node")}
            event = as_op(event, asked[process] if is_begin else asked.pop(process, {}))
        out.write(line(event) + "\n")
        count += 1
    return count


def as_op(event: Event, asked: Mapping[str, Any]) -> Event:
    """Return a client event in the form that Knossos expects. `asked` holds the arguments of the op and its node."""
    rest = {name: value for name, value in event.items() if name not in ("node", "value")}
    if event["type"] == "ok":
        return {**rest, "value": {**asked, "result": event.get("value")}}
    details = {} if event["type"] == "invoke" else _fields(event.get("value"))
    return {**details, **rest, "value": asked}


def _fields(value: Any) -> dict[str, Any]:
    return dict(value) if isinstance(value, Mapping) else {}


def line(event: Event) -> str:
    """Return one event as an EDN map."""
    fields = {name: event[name] for name in _ORDER if name in event}
    fields.update((name, value) for name, value in event.items() if name not in fields)
    if type(fields.get("process")) is not int and fields.get("type") != "info":
        fields = {**fields, "type": "info", "outcome": event.get("type")}
    parts = (
        f"{_key(name)} {_keyword(value) if name in _AS_KEYWORDS else edn(value)}" for name, value in fields.items()
    )
    return "{" + ", ".join(parts) + "}"


def edn(value: Any) -> str:
    """Return a JSON value in EDN. Object keys become keywords where EDN allows it, and strings otherwise."""
    if value is None:
        return "nil"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(value) if -_LONG_MAX <= value <= _LONG_MAX else f"{value}N"
    if isinstance(value, float):
        return _float(value)
    if isinstance(value, str):
        return _text(value)
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_key(str(name))} {edn(item)}" for name, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + " ".join(edn(item) for item in value) + "]"
    raise TypeError(f"no EDN form for {type(value).__name__}")


def _key(name: str) -> str:
    return f":{name}" if _KEYWORD.match(name) else _text(name)


def _keyword(value: Any) -> str:
    return f":{value}" if isinstance(value, str) and _KEYWORD.match(value) else edn(value)


def _float(value: float) -> str:
    if math.isfinite(value):
        return repr(value)
    return "##NaN" if math.isnan(value) else ("##Inf" if value > 0 else "##-Inf")


def _text(text: str) -> str:
    return '"' + _SPECIAL.sub(lambda found: _ESCAPES.get(found[0]) or f"\\u{ord(found[0]):04x}", text) + '"'
