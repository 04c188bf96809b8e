"""Converts a program's arguments to the built-in types, which are the only ones that an operation may hold.

Each public method does this first, so everything behind it can check for exact types. A subclass of `str`, `int` or
`bytes` counts as the value that it holds. None of its own methods is called, because `str()` of an enum's member may be
its name, and an overridden `__eq__` could confuse two sessions.
"""

from typing import Any, cast

from raftstore.errors import InvalidArgument
from raftstore.types import Binding

SENT_INTEGERS = range(-(2**63), 2**64)  # what both JSON and MessagePack carry

_BUILT_IN = frozenset({str, int, bytes, bool, type(None)})


def plain[T](value: T) -> T:
    """Return the value with the built-in type in place of a subclass, also for the parts of a binding or a pair.

    Any other value is returned as it is, so that its field can refuse it.
    """
    kind = type(value)
    if kind in _BUILT_IN or (kind is Binding and _BUILT_IN.issuperset(map(type, cast("Binding", value)))):
        return value
    if kind is tuple or kind is list or issubclass(kind, Binding):
        return cast(T, _with_plain_parts(value))
    return cast(T, _built_in(value))


def all_plain[*Ts](*values: *Ts) -> tuple[*Ts]:
    """Return `plain` of each value."""
    if _BUILT_IN.issuperset(map(type, values)):
        return values
    return cast("tuple[*Ts]", tuple([value if type(value) in _BUILT_IN else plain(value) for value in values]))


def _with_plain_parts(sequence: Any) -> object:
    parts = [part if type(part) in _BUILT_IN else _built_in(part) for part in sequence]
    return tuple.__new__(Binding, parts) if isinstance(sequence, Binding) else type(sequence)(parts)


def _built_in(value: Any) -> object:
    kind = type(value)  # `isinstance` would believe a proxy or a mock, which holds no such value.
    if issubclass(kind, str):
        return str.__str__(value)
    if issubclass(kind, int):
        return int.__index__(value)
    if issubclass(kind, bytes):
        return bytes.__bytes__(value)
    return value


def checked_type[T](name: str, value: object, kind: type[T]) -> T:
    """Return the plain value of the argument `name`. Raises InvalidArgument unless it has this built-in type."""
    value = plain(value)
    if type(value) is not kind:
        raise InvalidArgument(name, f"must be {kind.__name__}, not {type(value).__name__}")
    return value


def text_or_none(name: str, value: object) -> str | None:
    """Like `checked_type`, for a string that may be omitted."""
    return None if value is None else checked_type(name, value, str)


def sendable[T](name: str, value: T) -> T:
    """Return the plain value of the argument `name`. Raises InvalidArgument if no message can carry it."""
    value = plain(value)
    if type(value) not in _BUILT_IN:
        raise wrong_type(name, value)
    if type(value) is int and value not in SENT_INTEGERS:
        raise InvalidArgument(name, "must fit into 64 bits")
    if isinstance(value, str) and value.encode(errors="replace").decode() != value:
        raise InvalidArgument(name, "must be encodable as UTF-8")
    return value


def wrong_type(name: str, value: object) -> InvalidArgument:
    """Return the error for an argument whose type cannot be sent."""
    advice = "; give whole milliseconds" if name.endswith("_ms") else ""
    return InvalidArgument(name, f"cannot have the type {type(value).__name__}{advice}")
