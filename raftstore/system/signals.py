"""Keeps the signals that other tools send routinely from ending a node."""

from __future__ import annotations

import signal


def survive_routine_signals() -> None:
    """Let SIGHUP, SIGUSR1 and SIGUSR2 do nothing. Certificate renewers and log rotation send them.

    This installs a handler, because child processes would inherit SIG_IGN. Call it in the main thread.
    """
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda _number, _frame: None)
