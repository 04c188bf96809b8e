"""Starts the command line as a process of its own, for `raftstore` and for `python -m raftstore`."""

import io
import sys

from raftstore import calm_collector
from raftstore.cli.main import main
from raftstore.system.signals import survive_routine_signals


def run() -> None:
    """Run the command that the process was given, and end the process.

    Python would search all imported modules for garbage, several times during the imports and once more at the end.
    That would be a fifth of the time that a short command takes.
    """
    if sys.argv[1:2] == ["run"]:
        survive_routine_signals()  # before the slow imports of a node
    calm_collector()
    _escape_what_the_locale_lacks()
    try:
        main()
    finally:
        calm_collector()


def _escape_what_the_locale_lacks() -> None:
    """A label from a file may have any letters, and printing one must not end the command."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")


if __name__ == "__main__":
    run()
