"""What signals do to a command, and to a node before its event loop runs and afterwards."""

import logging
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn

CLEANUP_MAX_S = 5  # After SIGTERM or SIGHUP, a command that has not cleaned up within this time ends anyway.


@contextmanager
def ending_like_ctrl_c() -> Iterator[None]:
    """Make SIGTERM and SIGHUP act like Ctrl-C in the block, so that it cleans up and reports what it has done.

    The process then dies of that signal, as its parent expects. A signal that is ignored, as under nohup, stays so.
    """
    received: int | None = None

    def interrupt(number: int, _frame: object) -> None:
        nonlocal received
        if received is None:  # `timeout` and a closing terminal send two signals. The second must not end the cleanup.
            received = number
            signal.signal(signal.SIGALRM, lambda _number, _frame: _die_of(number))
            signal.alarm(CLEANUP_MAX_S)
            _press_ctrl_c()

    numbers = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) is signal.SIG_DFL]
    logging.getLogger("asyncio").addFilter(_is_worth_logging)
    try:
        for number in numbers:
            signal.signal(number, interrupt)
        yield
    finally:
        if received is not None:
            _die_of(received)
        logging.getLogger("asyncio").removeFilter(_is_worth_logging)
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def _press_ctrl_c() -> None:
    """Use SIGINT's handler. asyncio's cancels the task at an `await`, and does not break into the loop's own code."""
    if not callable(signal.getsignal(signal.SIGINT)):  # A script's background job ignores it.
        raise KeyboardInterrupt
    signal.raise_signal(signal.SIGINT)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop the traceback of a harmless race in asyncio's handler for Ctrl-C.

    It may cancel a future just after a callback has found it pending. Setting the result then fails.
    """
    import asyncio  # It is slow to import, and some commands do without it.

    if record.exc_info and isinstance(record.exc_info[1], asyncio.InvalidStateError):
        with suppress(RuntimeError):  # No loop is running.
            return not any(task.cancelling() for task in asyncio.all_tasks())
    return True


def _die_of(number: int) -> NoReturn:
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    os._exit(128 + number)  # The kernel ignores the default action for process 1 of a container.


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
