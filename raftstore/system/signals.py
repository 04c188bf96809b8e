"""What signals do to a node before its event loop runs, and afterwards."""

from __future__ import annotations

import os
import signal


def exit_on_sigterm() -> None:
    """Exit at once on SIGTERM, until the node installs its own handler. It has changed nothing before that.

    The default action is not enough, because the kernel ignores it for process 1 of a container.
    """
    signal.signal(signal.SIGTERM, lambda _number, _frame: os._exit(0))


def survive_routine_signals() -> None:
    """Ignore SIGHUP, SIGUSR1 and SIGUSR2. Certificate renewal tools and log rotation send them.

    This installs a handler, because child processes would inherit SIG_IGN. Call it in the main thread.
    """
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda _number, _frame: None)
