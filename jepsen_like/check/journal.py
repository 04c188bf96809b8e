"""The journal in which a gateway process records its data path's calls and results, one JSON object per line.

Each note is written before the process continues, so it survives a crash. All times are on CLOCK_BOOTTIME, which all
processes of a machine share. Each note has its kind in `f` and its time in `at`:

    start                         The process created its gateway: `gate`, `in_user_space`, `prefix`.
    attach, gate                  The gate was attached, or has the deadline `until`.
    call, done, error             `what` is "carry", "release" or "reset", for `client`. An error has a `text`, and the
                                  call of a `carry` has the `entry_sum`. `is_extra` marks those of `extra_calls.py`.
    refused                       An extra call of `what` for `client` failed repeatedly: `text`.
    blocked                       The user's code blocks the event loop, in the lines `text`.
    listed                        What `endpoints` returned: `clients`, and when it was `asked`.
    connections                   The same for the clients that a hook's `list` has shown as `up`.
    tick                          The process is alive: `has_lease`, `why_not`, and the epochs that it `owns`.
    failed, gave-up               The process exits because its gateway could not start or has stopped: `text`.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Any

from jepsen_like.check.user_code import explain
from raftstore.system.clock import SystemClock

Note = dict[str, Any]

now_ns = SystemClock.now_ns


def sum_of(entry: bytes) -> str:
    """Return the checksum that stands for an entry in the journal. The entry itself may contain a key."""
    return blake2b(entry, digest_size=8).hexdigest()


class JournalWriter:
    """Appends notes to a journal. Thread-safe."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self.is_first = os.fstat(self._descriptor).st_size == 0  # Whether no other process has written here.
        os.write(self._descriptor, b"\n")  # The previous process may have been killed in the middle of a line.

    def note(self, f: str, **fields: Any) -> None:
        os.write(self._descriptor, json.dumps({"f": f, "at": now_ns(), **fields}).encode() + b"\n")


@contextlib.contextmanager
def noted_call(
    journal: JournalWriter, what: str, client: object, session: object = None, **more: object
) -> Iterator[None]:
    """Journal the start and the result of a call into the data path."""
    fields = {"what": what, "client": client, **more}
    journal.note("call", **fields)
    try:
        yield
    except BaseException as problem:
        text = explain(problem) if isinstance(problem, Exception) else ""  # Cancellation is not a bug.
        journal.note("error", text=text, **fields)
        raise
    journal.note("done", session=session, **fields)


class JournalReader:
    """Reads a journal while it grows."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        path.touch()

    def new_notes(self) -> list[Note]:
        """Return the notes that were added since the last call."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            whole, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(whole) + len(newline)
        notes = []
        for line in whole.split(b"\n"):
            try:
                notes.append(json.loads(line))
            except ValueError:
                continue  # It is empty or torn. The action in a torn note never happened.
        return notes
