"""Keeps secrets out of the `repr` of a named tuple, as `field(repr=False)` does for a dataclass."""

from typing import NamedTuple


def repr_without(fields: NamedTuple, *secret: str) -> str:
    """Return the usual `repr`, with "..." in place of the fields that have these names."""
    shown = [f"{name}={value!r}" for name, value in fields._asdict().items() if name not in secret]
    return f"{type(fields).__name__}({', '.join([*shown, '...'])})"
