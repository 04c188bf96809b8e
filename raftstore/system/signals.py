"""Keeps signals that other tools routinely send from killing a node."""

from __future__ import annotations

import signal


def survive_routine_signals() -> None:
    """Ignore SIGHUP, SIGUSR1 and SIGUSR2. Certificate renewal tools and log rotation send them.

    This installs a handler, because child processes would inherit SIG_IGN. Call it in the main thread.
    """
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda _number, _frame: None)
