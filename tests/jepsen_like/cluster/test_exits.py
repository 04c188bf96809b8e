"""The report of a process that has exited begins with the cause."""

from types import SimpleNamespace

import pytest

from jepsen_like.cluster.cluster import about_exit

EXITED = SimpleNamespace(is_running=False, returncode=1)


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        ("n1 INFO leads\nn1 CRITICAL has diverged\nn1 INFO closes a link\n", "n1 CRITICAL has diverged"),
        ("Traceback:\n    | KeyError: 'x'\n    +--------\n", "KeyError: 'x'"),
        ("n1 INFO leads\nraftstore: no such file\n\n", "raftstore: no such file"),
        ("", "its log is empty"),
    ],
)
def test_the_first_line_has_the_last_error(log, cause):
    assert about_exit("n1", EXITED, log) == f"n1 exited with status 1: {cause}\n{log}"
