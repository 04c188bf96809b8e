"""Chooses the node whose log becomes the converted cluster's state, based on where each node's log ends.

A committed entry is on disk on a majority, so within any majority the newest log has every committed entry (Raft paper,
section 5.4.1). This is an election in which the operator carries the messages between machines.
"""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from raftstore.errors import InvalidArgument, StorageError
from raftstore.system.wording import listed

_TEXT = re.compile(r"(?P<node>[^\s:]+):(?:none|(?P<term>[0-9]{1,19}):(?P<index>[0-9]{1,19}))")


class LogEnd(NamedTuple):
    """Where the log of a node ends. `last` is the term and the index of its last entry.

    `last` is None if the node does not count toward a majority, because it lost its data and has not caught up.
    """

    node_id: str
    last: tuple[int, int] | None

    @classmethod
    def parse(cls, text: str) -> LogEnd:
        """Parse the format that `str` produces. Raises InvalidArgument."""
        found = _TEXT.fullmatch(text.strip())
        if found is None:
            forms = "NODE:TERM:INDEX as printed by `raftstore upgrade`, or NODE:none for a node without data"
            raise InvalidArgument("log_end", f"must be {forms}, but is {text!r}")
        return cls(found["node"], None if found["term"] is None else (int(found["term"]), int(found["index"])))

    def __str__(self) -> str:
        return f"{self.node_id}:none" if self.last is None else f"{self.node_id}:{self.last[0]}:{self.last[1]}"


class LogEndsMissing(StorageError):  # noqa: N818 - says what is the case
    """Nothing was converted, because the logs of the nodes in `missing` are on other machines."""

    def __init__(self, known: Collection[LogEnd], missing: Collection[str]) -> None:
        self.known = tuple(known)
        self.missing = tuple(missing)
        options = " ".join(f"--log-end {end}" for end in known)
        super().__init__(
            f"nothing was changed yet, because the newest log of all nodes must be used, and there is no log of "
            f"{listed(missing)} here. Known so far: {options} "
            f"Stop all nodes, and run `raftstore upgrade` on each machine to learn the rest. For a node whose data is "
            f"lost, use --log-end {self.missing[0]}:none. Then run the command on each machine again, with the "
            "options of all nodes."
        )


def choose_founder(ends: Mapping[str, LogEnd], members: Collection[str]) -> LogEnd:
    """Return the newest log. Raises StorageError unless the logs belong to a majority of the old members."""
    counting = sorted((end for end in ends.values() if end.last is not None), key=lambda end: end.node_id)
    all_nodes = {*members, *ends}
    if 2 * len(counting) <= len(all_nodes):
        raise StorageError(
            f"only {len(counting)} of the nodes {', '.join(sorted(all_nodes))} have a usable log. That is not a "
            "majority, so acknowledged changes could be missing, and nothing was changed. Name the other logs with "
            "--log-end, or let the old release run until the nodes have caught up."
        )
    return max(counting, key=lambda end: end.last or (0, 0))  # Among equal logs, every machine picks the first.
