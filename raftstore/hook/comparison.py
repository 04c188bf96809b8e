"""Compares the connections that a hook lists with the sessions of its node. These functions have no side effects.

A list and the sessions are never read at the same instant, and a login or a move takes several steps. So a difference
costs a client or a session nothing until two successive surveys show it, for the same connection or binding.
"""

from collections.abc import Iterator, Mapping, Set
from enum import IntEnum, auto
from typing import NamedTuple

from raftstore.types import Binding

LIST_LINES_MAX = 100_000  # A hook's list with more connections is ignored, and the node warns.
LIST_LINE_BYTES_MAX = 1_024  # A hook's list with a longer line is ignored, and the node warns.

UNNAMED = "UNDEF"  # what a hook prints for a connection whose name its VPN has lost


class Connections(NamedTuple):
    """What a hook has listed."""

    up: Mapping[str, Set[str]]  # the connections that can pass packets, by the client's name
    logging_in: Set[str]  # the names that have a connection which cannot pass any yet


class Survey(NamedTuple):
    """One list, and what the node knew right after it."""

    connections: Connections
    attached: Mapping[str, tuple[int, Binding | None]]  # the epoch and binding of each session that is attached here
    held: Set[str]  # the sessions that the node acts for
    spared: Set[str]  # the sessions that are arriving, leaving, or kept behind a closed gate
    awaited: Set[str] = frozenset()  # the sessions that have just arrived, and whose clients may still follow


NOTHING = Survey(Connections({}, set()), {}, set(), set())


class Kind(IntEnum):
    """The kinds of difference, with the most urgent first."""

    STRAY = auto()  # a client without a session
    DOUBLED = auto()  # a session that has had the same two connections in both lists
    REPLACED = auto()  # a session with a new connection beside an earlier one
    DEPARTED = auto()  # a session without a client


class Difference(NamedTuple):
    """A name for which the VPN and the node disagree."""

    kind: Kind
    name: str


def parse_list(output: bytes) -> Connections:
    """Read what a hook's `list` has printed. Raises ValueError unless all of it is there, and well formed."""
    if output.count(b"\n") > LIST_LINES_MAX + 1:
        raise ValueError(f"it has more than {LIST_LINES_MAX:,} connections")
    lines = [line.removesuffix(b"\r") for line in output.rstrip().split(b"\n")]
    if lines.pop() != b"end":
        raise ValueError("its last line is not `end`, so it may be cut off")
    up: dict[str, set[str]] = {}
    logging_in: set[str] = set()
    for number, line in enumerate(lines, 1):
        if len(line) > LIST_LINE_BYTES_MAX:
            raise ValueError(f"line {number} has more than {LIST_LINE_BYTES_MAX:,} bytes")
        match line.decode(errors="replace").split(" ", 2):
            case ["up", connection, name] if connection and name:
                up.setdefault(name, set()).add(connection)
            case ["login", connection, name] if connection and name:
                logging_in.add(name)
            case [""]:
                pass
            case _:
                raise ValueError(f"line {number} is neither `up CONNECTION NAME` nor `login CONNECTION NAME`")
    return Connections(up, logging_in)


def with_known_names(previous: Connections, current: Connections) -> Connections:
    """Give each connection that has lost its name the one under which it was listed before."""
    unnamed = set(current.up.get(UNNAMED, ()))
    if not unnamed:
        return current
    up = {name: connections for name, connections in current.up.items() if name != UNNAMED}
    for name, connections in previous.up.items():
        if known := unnamed.intersection(connections):
            up[name] = known.union(up.get(name, ()))
            unnamed -= known
    if unnamed:
        up[UNNAMED] = unnamed.union(up.get(UNNAMED, ()))
    return current._replace(up=up)


def compare(previous: Survey, current: Survey) -> list[Difference]:
    """Return what must be corrected, in the order of urgency. No name appears twice."""
    found = [*_surplus_connections(previous, current), *_departures(previous, current)]
    return sorted(one for one in found if one.name not in current.spared)


def _surplus_connections(previous: Survey, current: Survey) -> Iterator[Difference]:
    for name, connections in current.connections.up.items():
        lasting = connections & previous.connections.up.get(name, set())
        if name not in current.held:
            if lasting and name not in previous.held and name not in previous.spared:
                yield Difference(Kind.STRAY, name)
        elif len(lasting) > 1:
            yield Difference(Kind.DOUBLED, name)
        elif len(connections) > 1:
            yield Difference(Kind.REPLACED, name)


def _departures(previous: Survey, current: Survey) -> Iterator[Difference]:
    for name, bound in current.attached.items():
        is_unchanged = previous.attached.get(name) == bound and name not in current.awaited
        if is_unchanged and _is_absent(name, previous) and _is_absent(name, current):
            yield Difference(Kind.DEPARTED, name)


def _is_absent(name: str, survey: Survey) -> bool:
    return name not in survey.connections.up and name not in survey.connections.logging_in and name not in survey.spared
