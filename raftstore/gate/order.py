"""Finds programs that run before a gate. They can accept or redirect a packet before the gate sees it.

A device runs its tcx programs first, and then its `tc` filters by priority. The gate has priority 1, which it can share
only with other `bpf` filters. Of those, the newest runs first. Another node's gate is harmless, because a gate only
drops a packet or passes it to the next program.
"""

import re
from collections import deque
from collections.abc import Container, Iterator
from typing import NamedTuple

from raftstore.gate.links import tcx_programs
from raftstore.system import error_texts
from raftstore.system.programs import run

TUNNEL = "tunnel"
RULES = "rules"
USES = rf"{TUNNEL}|{RULES}|(?:udp|tcp)-\d+|[0-9a-f_]+_\d+|hosts_[46]"  # as `Gate` names its programs

# A program that displaces the gate this many times within the window counts as bypassing it, until it has stopped for a
# full window.
DISPLACEMENTS_MAX = 3
DISPLACEMENT_WINDOW_NS = 30 * 10**9


class Program(NamedTuple):
    """A tcx program or a `tc` filter."""

    description: str
    gate: str | None = None  # None if it is not part of a gate
    use: str = ""


def programs_before(
    bpffs: str,
    gate: str,
    device: str,
    direction: str,
    *,
    uses: Container[str] | None = None,
    filters: str | None = None,
) -> list[str]:
    """Describe the third-party programs that run before any part of this gate. Empty if the gate is not attached.

    With `uses` only those parts count. `filters` is the output of `tc filter show`, if the caller already has it.
    """
    if filters is None:
        filters = show_filters(device, direction)
    foreign: list[str] = []
    before: dict[str, list[str]] = {}  # by use. Its first program counts, which is the tcx one if there is one.
    for program in _in_order(bpffs, device, direction, filters):
        if program.gate is None:
            foreign.append(program.description)
        elif program.gate == gate and (uses is None or program.use in uses):
            before.setdefault(program.use, foreign.copy())
    return max(before.values(), key=len, default=[])


def gates_with(bpffs: str, use: str, device: str, direction: str, filters: str) -> set[str]:
    """Return the names of the gates that have a program for this use here."""
    programs = _in_order(bpffs, device, direction, filters)
    return {program.gate for program in programs if program.gate is not None and program.use == use}


def show_filters(device: str, direction: str) -> str:
    """Return the output of `tc filter show`. A missing device has no filters."""
    return run("tc", "filter", "show", "dev", device, direction, ignore=error_texts.NO_DEVICE)


def describe(before: list[str], device: str, direction: str) -> str:
    """Describe the result of `programs_before` in one sentence."""
    more = f" and {len(before) - 1} more run" if len(before) > 1 else " runs"
    return f"{before[0]}{more} before the gate on {device} ({direction})"


def _in_order(bpffs: str, device: str, direction: str, filters: str) -> Iterator[Program]:
    for program_id, link in (tcx_programs(bpffs, device, direction) or {}).items():
        description = f"the tcx program with id {program_id}"
        yield Program(description) if link is None else Program(description, link.gate, link.use)
    for handle, rest in re.findall(r"(?m)^filter protocol \S+ pref 1 bpf chain 0 handle (0x\w+)(.*)", filters):
        description = f"the tc filter with handle {handle}"
        ours = re.search(rf" raftstore-([\w-]+?)-({USES}):", rest)
        yield Program(description) if ours is None else Program(description, *ours.groups())


class Displacements:
    """Distinguishes a program that keeps jumping ahead of a gate from one that was merely attached later."""

    def __init__(self) -> None:
        self._times_ns: dict[tuple[str, str], deque[int]] = {}  # by device and direction
        self._why: str | None = None
        self._until_ns: dict[tuple[str, str], int] = {}  # the end of the bypass, with the same keys

    def note(self, device: str, direction: str, found: str, now_ns: int) -> None:
        """Record that the gate had to move back to the front."""
        times_ns = self._times_ns.setdefault((device, direction), deque(maxlen=DISPLACEMENTS_MAX))
        times_ns.append(now_ns)
        is_frequent = len(times_ns) == DISPLACEMENTS_MAX and now_ns - times_ns[0] < DISPLACEMENT_WINDOW_NS
        if is_frequent or self.why_bypassed(now_ns):
            self.note_failure(device, direction, f"{found}, and keeps moving back to the front", now_ns)

    def note_failure(self, device: str, direction: str, why: str, now_ns: int) -> None:
        """Record that the gate cannot get to the front or stay there."""
        self._why = why
        self._until_ns[device, direction] = now_ns + DISPLACEMENT_WINDOW_NS

    def is_bypassed_at(self, device: str, direction: str, now_ns: int) -> bool:
        """Return whether the gate currently counts as bypassed in this very place."""
        return now_ns < self._until_ns.get((device, direction), 0)

    def why_bypassed(self, now_ns: int) -> str | None:
        """Return why the gate currently counts as bypassed, or None."""
        return self._why if now_ns < max(self._until_ns.values(), default=0) else None
