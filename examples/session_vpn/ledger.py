"""Books how many bytes each life has passed, because its value ends with it. A file stands for your database.

A life may go on after it was booked, for example if the login that was to replace it fails. So each line has the total
of its life, and only the highest one counts.
"""

import json
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

LEDGER_FILE = "ledger.jsonl"


class Ledger:
    """Several processes may append to one file."""

    def __init__(self, path: Path) -> None:
        path.touch()  # A wrong path fails now, and not when the first session ends.
        self._path = path

    def book(self, user: str, session_id: str, life: int, passed_bytes: int) -> None:
        line = json.dumps({"user": user, "session": session_id, "life": life, "bytes": passed_bytes})
        with self._path.open("a") as file:
            file.write(line + "\n")


def bytes_by_user(paths: Iterable[Path]) -> Counter[str]:
    """Add up the ledgers of all nodes. Raises ValueError if a file is no ledger."""
    lives: Counter[tuple[str, str, int]] = Counter()
    for path in paths:
        try:
            for entry in map(json.loads, path.read_text().splitlines()):
                life = entry["user"], entry["session"], entry["life"]
                lives[life] = max(lives[life], entry["bytes"])
        except ValueError, TypeError, KeyError:
            raise ValueError(f"{path} is not a file {LEDGER_FILE} that a node writes") from None
    users: Counter[str] = Counter()
    for (user, _, _), passed_bytes in lives.items():
        users[user] += passed_bytes
    return users
