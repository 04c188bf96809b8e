"""Warns, once per process, that a name is deprecated and what replaces it.

A Python program gets a DeprecationWarning, a command prints a line on stderr, and a node logs a line.
"""

from __future__ import annotations

import logging
import sys
import warnings

from raftstore.system.stack import level_of_caller

log = logging.getLogger("raftstore.compat")

_reported: set[str] = set()  # Names come from the code, never from callers, so the set stays small.


def warn(name: str, advice: str) -> None:
    """Warn the Python program that used this name. `advice` is a sentence that names the successor."""
    if name not in _reported:
        warnings.warn(_notice(name, advice), DeprecationWarning, stacklevel=level_of_caller())
        _reported.add(name)  # Only now, so that a program that treats warnings as errors gets one each time.


def print_once(name: str, advice: str) -> None:
    """Warn the user of a command. The line goes to stderr, because programs read stdout."""
    if name not in _reported:
        _reported.add(name)
        sys.stderr.write(f"raftstore: {_notice(name, advice)}\n")


def log_once(name: str, advice: str) -> None:
    """Warn a node's operator in the log."""
    if name not in _reported:
        _reported.add(name)
        log.warning("%s", _notice(name, advice))


def _notice(name: str, advice: str) -> str:
    return f"{name} is deprecated. {advice}"
