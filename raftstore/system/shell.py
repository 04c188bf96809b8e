"""Writes the commands that messages suggest, so that people can paste them into a shell.

A session's id may be a name that a client has chosen, and a path may hold anything.
"""

from __future__ import annotations

import shlex


def quoted(value: object) -> str:
    """Return the value as one word for the shell. Use it for the value of an option, which may begin with a dash."""
    return shlex.quote(str(value))


def shell_command(start: str, *operands: object, options: str = "") -> str:
    """Return a command with quoted operands. `start` and `options` are taken as they are.

    If an operand begins with a dash, "--" stands before the operands, because quotes do not keep it from being read as
    an option.
    """
    words = [quoted(operand) for operand in operands]
    looks_like_option = any(str(operand).startswith("-") for operand in operands)
    parts = [start, options, "--", *words] if looks_like_option else [start, *words, options]
    return " ".join(filter(None, parts))
