"""Attaches a gate's programs to their devices, and keeps them first in line.

Each program is a `tc` filter. Where the kernel has tcx it is also a tcx link, and the order of the filters no longer
matters. The filters are attached there too, because they still gate a device on which the kernel refuses a link.

**Why the filters are attached with `tc`:** machines that route packets already have it, operators know its messages,
and it takes little code. pyroute2 would be an extra dependency that sends the same requests.
"""

import logging
import re
import socket
import threading
import zlib
from collections.abc import Collection, Iterable
from typing import NamedTuple

from raftstore.gate.links import GateLink, remove_orphans, tcx_programs
from raftstore.gate.order import Displacements, describe, gates_with, programs_before, show_filters
from raftstore.system import bpf
from raftstore.system.bpf import GateError
from raftstore.system.clock import SystemClock
from raftstore.system.programs import CommandError, run
from raftstore.system.shell import quoted

log = logging.getLogger("raftstore.gateway")

Hook = tuple[str, str]  # a device and a direction


class Place(NamedTuple):
    """Where a program is attached, and what it gates."""

    device: str
    direction: str
    use: str

    @property
    def hook(self) -> Hook:
        """The device and the direction."""
        return self.device, self.direction


def handle_of(gate: str, use: str) -> str:
    """Return the handle of a gate's `tc` filter. It is the same in all releases, so each replaces the other's."""
    return f"{zlib.crc32(f'raftstore-{gate}-{use}'.encode()) or 1:#x}"


class GatePlacement:
    """The programs that one `Gate` has attached. The methods block, and any thread may call them."""

    def __init__(self, bpffs: str, gate: str) -> None:
        self._bpffs = bpffs
        self._gate = gate
        self._lock = threading.Lock()
        self._attached: dict[Place, bytes] = {}
        self._maps: dict[Place, Collection[bpf.Map]] = {}  # kept open, because the code may be loaded again
        self._refused: set[Place] = set()  # places whose missing link has been logged
        self._seen_ids: dict[Hook, list[int] | None] = {}  # the tcx programs before the last check
        self._displacements = Displacements()

    def attach(self, place: Place, code: bytes, *, is_exclusive: bool, maps: Collection[bpf.Map] = ()) -> None:
        """Attach a program ahead of all others, replacing this gate's previous program for the same use.

        `code` refers to maps by file descriptors, which must stay open unless they belong to `maps`. With
        `is_exclusive`, raise GateError if another gate has a program with this use there.
        """
        with self._lock:
            try:
                run("tc", "qdisc", "replace", "dev", place.device, "clsact")  # This keeps existing filters.
            except CommandError as problem:
                raise GateError(f"{place.device} needs a qdisc `clsact`: {problem}") from None
            filters = show_filters(*place.hook)
            if is_exclusive:
                self._refuse_other_gates(place, filters)
            self._set_filter(place, code, handle_of(self._gate, place.use))
            self._remove_spare_filter(place, filters)
            self._attached[place] = code
            self._maps[place] = maps
            remove_orphans(self._bpffs, self._gate)
            link = self._link(place)
            if link in self._links(place.hook):
                link.replace_program(code)
            self._restore_order(place.hook, show_filters(*place.hook))

    def check(self) -> bool:
        """Return whether all filters are still attached. If so, restore the links and the order."""
        with self._lock:
            hooks = list(dict.fromkeys(place.hook for place in self._attached))
            self._seen_ids = _tcx_ids(hooks)
            filters = _filters_of(hooks)
            handles = ((place.hook, handle_of(self._gate, place.use)) for place in self._attached)
            if not filters or not all(f" handle {handle} " in filters[hook] for hook, handle in handles):
                return False
            for hook in hooks:
                if found := self._restore_order(hook, filters[hook]):
                    self._note_displacement(hook, found)
            return True

    def has_tcx_changed(self) -> bool:
        """Return whether the tcx programs have changed since the last check."""
        with self._lock:
            return _tcx_ids({place.hook for place in self._attached}) != self._seen_ids

    def why_bypassed(self) -> str | None:
        """Return why the gate currently counts as bypassed, or None."""
        with self._lock:
            return self._displacements.why_bypassed(SystemClock.now_ns())

    def is_bypassed_at(self, hook: Hook) -> bool:
        """Return whether the gate currently counts as bypassed in this very place."""
        with self._lock:
            return self._displacements.is_bypassed_at(*hook, SystemClock.now_ns())

    def forget(self, device: str, handle: str | None) -> None:
        """Stop checking the programs of this device, or those with this handle."""
        with self._lock:
            for place in list(self._attached):
                if place.device == device and handle in (None, handle_of(self._gate, place.use)):
                    del self._attached[place], self._maps[place]
                    self._refused.discard(place)
            hooks = {place.hook for place in self._attached}
            self._seen_ids = {hook: ids for hook, ids in self._seen_ids.items() if hook in hooks}

    def _refuse_other_gates(self, place: Place, filters: str) -> None:
        for other in gates_with(self._bpffs, place.use, *place.hook, filters) - {self._gate}:
            found = f"{place.device} has the gate of {other}, which drops everything when {other} has no lease"
            pins = quoted(f"{self._bpffs}/raftstore-{other}-_")
            commands = f"`tc qdisc del dev {quoted(place.device)} clsact` and `rm -f {pins}*`"
            raise GateError(f"{found}; if {other} is permanently gone, run {commands}")

    # --- the order ----------------------------------------------------------------------------------------------------
    def _restore_order(self, hook: Hook, filters: str) -> str | None:
        """Add missing links and move our programs to the front. Returns a description of any that were ahead."""
        places = [place for place in self._attached if place.hook == hook]
        has_tcx = tcx_programs(self._bpffs, *hook) is not None
        before = programs_before(self._bpffs, self._gate, *hook, uses={place.use for place in places}, filters=filters)
        if not before:
            links = self._links(hook)
            for place in places:
                if has_tcx and self._link(place) not in links:
                    self._add_link(place)
            return None
        found = describe(before, *hook)
        try:
            for place in places:
                if has_tcx:
                    self._link(place).put_first(self._attached[place])
                else:
                    self._put_filter_first(place)
        except (CommandError, OSError) as problem:
            self._displacements.note_failure(*hook, f"{found}, and {problem}", SystemClock.now_ns())
            return None
        return found

    def _note_displacement(self, hook: Hook, found: str) -> None:
        now_ns = SystemClock.now_ns()
        if not self._displacements.why_bypassed(now_ns):
            log.warning("%s moved its gate back to the front, because %s", self._gate, found)
        self._displacements.note(*hook, found, now_ns)

    # --- tcx ----------------------------------------------------------------------------------------------------------
    def _link(self, place: Place) -> GateLink:
        return GateLink(self._bpffs, self._gate, place.use, _number_of(place.device), place.direction)

    def _links(self, hook: Hook) -> list[GateLink | None]:
        return list((tcx_programs(self._bpffs, *hook) or {}).values())

    def _add_link(self, place: Place) -> None:
        """Attach the gate as a tcx link too, and log a failure.

        Nothing runs before the filter, so the gate works even if this fails.
        """
        try:
            self._link(place).put_first(self._attached[place])
        except (GateError, OSError) as problem:
            if place not in self._refused:
                log.warning("the gate of %s is only a tc filter on %s: %s", self._gate, place.device, problem)
            self._refused.add(place)

    # --- tc -----------------------------------------------------------------------------------------------------------
    def _set_filter(self, place: Place, code: bytes, handle: str) -> None:
        """Load the program, and attach it as the tc filter with this handle.

        A new filter runs first within its priority. One that replaces another keeps that one's position.
        """
        path = f"{self._bpffs}/raftstore-{self._gate}-{place.use}"  # Operators see this name in `tc filter show`.
        with bpf.pinned_filter(code, path):
            run("tc", "filter", "replace", *_selector(place, handle), "object-pinned", path, "direct-action")

    def _put_filter_first(self, place: Place) -> None:
        """Move the gate's filter ahead of the others.

        Only a new filter goes first. A spare one gates the packets while the usual handle is free.
        """
        code = self._attached[place]
        handle, spare = handle_of(self._gate, place.use), _spare_handle_of(self._gate, place.use)
        self._set_filter(place, code, spare)
        run("tc", "filter", "del", *_selector(place, handle))
        self._set_filter(place, code, handle)
        run("tc", "filter", "del", *_selector(place, spare))

    def _remove_spare_filter(self, place: Place, filters: str) -> None:
        """Remove the filter left by a crash in `_put_filter_first`. Its maps are no longer updated."""
        spare = _spare_handle_of(self._gate, place.use)
        if f" handle {spare} " in filters:
            run("tc", "filter", "del", *_selector(place, spare))


def _spare_handle_of(gate: str, use: str) -> str:
    return handle_of(gate, f"{use}+spare")


def _selector(place: Place, handle: str) -> tuple[str, ...]:
    return "dev", place.device, place.direction, "prio", "1", "handle", handle, "protocol", "all", "bpf"


_QDISCS = re.compile(r"(?m)(?:^qdisc .*\n(?:[ \t].*\n|\n)*)+")  # Some, such as mqprio, continue on indented lines.


def _filters_of(hooks: list[Hook]) -> dict[Hook, str]:
    """Return the output of `tc filter show` for each hook, or nothing if a device is missing."""
    # One `tc` call covers all hooks. Each device's qdiscs are printed before its filters, and act as separators.
    questions = (f"qdisc show dev {device}\nfilter show dev {device} {direction}\n" for device, direction in hooks)
    try:
        _, *answers = _QDISCS.split(run("tc", "-batch", "-", text="".join(questions)))
    except CommandError:
        return {}
    return dict(zip(hooks, answers, strict=True)) if len(answers) == len(hooks) else {}


def _tcx_ids(hooks: Iterable[Hook]) -> dict[Hook, list[int] | None]:
    return {(device, direction): bpf.query_tcx(_number_of(device), direction) for device, direction in hooks}


def _number_of(device: str) -> int:
    """Return the interface index, or 0 if the device does not exist."""
    try:
        return socket.if_nametoindex(device)
    except OSError:
        return 0
