"""The entry point of `raftstore` and `python -m raftstore`."""

import io
import sys

from raftstore import calm_collector
from raftstore.system.signals import ending_like_ctrl_c, exit_on_sigterm, survive_routine_signals
from raftstore.system.standard_streams import checked_streams


def run() -> None:
    """Run the command given on the command line, and exit."""
    if sys.argv[1:2] == ["run"]:
        exit_on_sigterm()
        survive_routine_signals()
        _run_command()
    else:
        with checked_streams(), ending_like_ctrl_c():
            _run_command()


def _run_command() -> None:
    """Import and run the command.

    By default, the garbage collector scans all imported modules several times during the imports and again at exit,
    which accounts for a fifth of a short command's run time.
    """
    from raftstore.cli.main import main  # only now, because a signal may arrive during the imports

    calm_collector()
    _escape_what_the_locale_lacks()
    try:
        main()
    finally:
        calm_collector()


def _escape_what_the_locale_lacks() -> None:
    """Make stdout escape the characters that it cannot encode.

    A label read from a file may contain any character, and printing it must not crash the command.
    """
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")


if __name__ == "__main__":
    run()
