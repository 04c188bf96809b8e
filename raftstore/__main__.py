"""Starts the command line as a process of its own, for `raftstore` and for `python -m raftstore`."""

from raftstore import calm_collector
from raftstore.cli.main import main


def run() -> None:
    """Run the command that the process was given, and end the process.

    Python would search all imported modules for garbage, several times during the imports and once more at the end.
    That would be a fifth of the time that a short command takes.
    """
    calm_collector()
    try:
        main()
    finally:
        calm_collector()


if __name__ == "__main__":
    run()
