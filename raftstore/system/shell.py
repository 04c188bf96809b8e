"""Formats the commands that messages suggest, so that they are safe to paste into a shell.

A session's id may be a name that a client has chosen, and a path may contain anything.
"""

import shlex


def quoted(value: object) -> str:
    """Quote the value as one shell word. Use this for an option's value, which may start with a dash."""
    return shlex.quote(str(value))


def shell_command(start: str, *operands: object, options: str = "") -> str:
    """Return a command with quoted operands. `start` and `options` are not quoted.

    If an operand starts with a dash, "--" is inserted before the operands, because quoting does not stop it from being
    read as an option.
    """
    words = [quoted(operand) for operand in operands]
    looks_like_option = any(str(operand).startswith("-") for operand in operands)
    parts = [start, options, "--", *words] if looks_like_option else [start, *words, options]
    return " ".join(filter(None, parts))
