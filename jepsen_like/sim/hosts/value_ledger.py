"""Accounts for every last value that an `on_release` has returned.

One process at a time holds a value: its worker, the node that has got it, or the node that finds it on its disk. The
value is saved, its session's life ends, or that process crashes. Otherwise the process must leave the value on its disk
or count it in a warning, by the time it has exited or has long been healthy. A warning is not enough if the process
could have saved or kept the value.

The ledger reads the history, the disks and the log. `World.reached` counts the values of each `Fate`.
"""

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Any

from jepsen_like.history import Event
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.health import POLL_NS, HostWatch
from jepsen_like.sim.hosts.program import Server, Watched
from jepsen_like.sim.machine.virtual_time import MS, Life
from raftstore.host.worker.link import WORKER_SILENCE_MAX_S
from raftstore.node.serving.departures import Act
from raftstore.ownership.transitions import standing
from raftstore.storage.last_values import FILE_NAME
from raftstore.types import Reason

SILENCE_NS = int(WORKER_SILENCE_MAX_S * 1_000) * MS  # how much longer a worker takes to give up on a silent node
OF_A_SESSION = ("transition", "host_made", "host_ended", "host_save")
NAMED = re.compile(r"(?:last value of|on_release failed or timed out for) session (\S+?)[.,]? ")
COUNTED = re.compile(r"(?:lost|skipped) (\d+)(?: last value| release|$)|a worker's last value was not saved")


class Fate(StrEnum):
    """What can become of a last value."""

    SAVED = "last value saved"
    NEEDLESS = "last value of a life that has ended"
    CRASHED = "last value lost with its process"
    KEPT = "last value left on a disk"
    COUNTED = "last value counted in a warning"


@dataclass(eq=False)
class LastValue:
    """A value whose fate is open. Each is unique."""

    text: str
    server: Server
    watched: Watched
    calls: int  # how often its handle's `on_release` had been called
    returned_at: int
    node: Process | None  # the node that holds it, unless its worker still does
    held_since: int
    held_from: int  # the same moment, as an index of the history
    is_from_disk: bool = False

    @property
    def holder(self) -> Server | Process:
        """The process that answers for it."""
        return self.node or self.server

    @property
    def session_id(self) -> str:
        return self.watched.handle.session_id


class ValueLedger:
    """The ledger of one run with hosts."""

    def __init__(self, world: World, nodes: HostWatch) -> None:
        self._world = world
        self._nodes = nodes
        self._open: dict[str, LastValue] = {}
        self._in_transit: dict[str, LastValue] = {}  # A node may read these, whatever has become of their workers.
        self._on_disk: list[LastValue] = []
        self._events: defaultdict[str, list[Event]] = defaultdict(list)  # by session
        self._events_read = 0
        self._expired_at: defaultdict[tuple[str, str], list[int]] = defaultdict(list)  # by node and session
        self._named_at: dict[tuple[Life, str], int] = {}  # when a process has last warned of a session's value
        self._counted: Counter[Life] = Counter()  # how many more values the warnings of a process cover
        self._keeps_until: dict[Life, int] = {}  # when a stopping node has found that its disk takes all values
        nodes.on_started.append(self._started)
        world.later(POLL_NS, self._poll)

    # --- who holds a value -----------------------------------------------------------------------------------
    def returned(self, server: Server, watched: Watched, text: str) -> None:
        """Take a value that `on_release` is about to return."""
        now, process = self._world.scheduler.now, server.process
        node = process if server.life is process.life else None
        value = LastValue(text, server, watched, len(watched.releases), now, node, now, len(self._world.history))
        self._open[text] = value
        if node is None:
            self._in_transit[text] = value

    def received(self, process: Process, text: str) -> None:
        """Note that a node has read a worker's value."""
        if (value := self._in_transit.pop(text, None)) is not None:
            self._pass_on(value, process)

    def _pass_on(self, value: LastValue, process: Process) -> None:
        value.node, value.held_since, value.held_from = process, self._world.scheduler.now, len(self._world.history)
        self._open[value.text] = value

    def _started(self, process: Process) -> None:
        self._review()
        for value in [one for one in self._on_disk if one.node and one.node.machine is process.machine]:
            self._on_disk.remove(value)
            if _is_on_disk(value, process):
                value.is_from_disk = True
                self._pass_on(value, process)
        node: Any = process.node
        kept_values = node._runtime.kept_values
        kept_values.keep = partial(self._keep, process, kept_values.keep)
        process.stop = partial(self.stop, process, process.stop)  # type: ignore[method-assign]

    async def _keep(self, process: Process, keep: Callable[..., Awaitable[int]], values: Sequence[object]) -> int:
        began = self._world.scheduler.now
        count = await keep(values)
        # Allowed by `SessionHost.__init__`: "The node has failed, or it stops without a majority and cannot keep the
        # value on its disk."
        if count == len(values) and process.core is not None and process.core.stopped is None:
            self._keeps_until[process.life] = began
        return count

    async def stop(self, holder: Server | Process, stop: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        """Stop a node or a worker gracefully, and account for the values that it still holds."""
        await stop(*arguments)
        self._review()
        for value in [one for one in self._open.values() if one.holder is holder]:
            if _is_on_disk(value, value.node):
                self._close(value, Fate.KEPT)
            else:
                is_in_time = value.held_since < self._keeps_until.get(holder.life, 0)
                self._account(value, could_be="kept" if is_in_time else "")

    def read(self, life: Life, line: logging.LogRecord) -> None:
        """Read a line of that process's log."""
        if line.levelno >= logging.WARNING:
            text = line.getMessage()
            for session_id in NAMED.findall(text):
                self._named_at[life, session_id] = self._world.scheduler.now
            self._counted[life] += sum(int(count or 1) for count in COUNTED.findall(text))

    # --- when its fate must be known -------------------------------------------------------------------------
    def _poll(self) -> None:
        self._review()
        for value in list(filter(self._is_due, self._open.values())):
            if value.node and not value.is_from_disk:
                value.server.record("host_due", value.watched.handle)
            self._account(value, could_be="saved")
        self._world.later(POLL_NS, self._poll)

    def _review(self) -> None:
        """Close the accounts for which no process has to answer."""
        history = self._world.history
        for event in history[self._events_read :]:
            if event["f"] in OF_A_SESSION:
                self._events[event["key"]].append(event)
            if event["f"] == "transition" and (saved := self._open.get(event["value"].get("value"))):
                self._close(saved, Fate.SAVED)
            if event["f"] == "set_value" and event["value"].get("reason") == Reason.REQUEST_EXPIRED:
                self._expired_at[event["node"], event["key"]].append(event["time"])
        self._events_read = len(history)
        for value in list(self._open.values()):
            if len(value.watched.releases) > value.calls:  # The next call's result counts.
                del self._open[value.text]
            # Allowed by `SessionHost.__init__`: "The process crashes, or a worker loses its connection to the node."
            elif value.holder.life.is_gone:
                self._close(value, Fate.KEPT if _is_on_disk(value, value.node) else Fate.CRASHED)

    def _is_due(self, value: LastValue) -> bool:
        """Whether its holder has had ample time since it got the value, and since the session's first change."""
        node, since = value.node, self._world.scheduler.now - self._nodes.timeout_ns
        if node is None:
            return max(value.held_since, value.server.troubled_until) < since - SILENCE_NS
        if value.held_since >= since or not self._nodes.is_good_since(node, since) or _is_on_disk(value, node):
            return False
        # A busy leader may delay a write past its deadline while the lease holds. The retry needs its own time.
        # It gets that only once, or a node whose writes always expire would never be due.
        expiries = (time for time in self._expired_at[node.node_id, value.session_id] if time >= value.held_since)
        if next(expiries, 0) >= since:
            return False
        # Allowed by docs/reference/hosts.md, "While a session is released": "From the end of the old handle until the
        # new node has taken the session, the owner holds it back."
        if not node.runtime.departures.allows(value.session_id, Act.WRITE):
            return False
        return next((change["time"] for change in self._changes(value)), 0) < since

    # --- what its fate is ------------------------------------------------------------------------------------
    def _account(self, value: LastValue, *, could_be: str) -> None:
        """`could_be` is what a node that holds it was able to do with it, unless the session has changed."""
        holder, node = value.holder, value.node
        if self._may_be_stored(value):
            self._close(value, Fate.SAVED)
        elif node and _has_ended(value, node):
            self._close(value, Fate.NEEDLESS)
        elif node and self._is_corrupted(value, node):
            self._close(value, Fate.CRASHED)
        else:
            what = f"the last value {value.text} of {value.session_id}"
            if node and could_be and not any(self._changes(value)) and not self._is_restored(value, node):
                self._world.violation("last_values", f"{holder.name} has not {could_be} {what}, although it could")
            elif not self._take_warning(value):
                self._world.violation("last_values", f"{holder.name} has lost {what} without a warning")
            self._close(value, Fate.COUNTED)

    def _close(self, value: LastValue, fate: Fate) -> None:
        del self._open[value.text]
        self._world.reached[fate.value] += 1
        if fate is Fate.KEPT:
            self._on_disk.append(value)

    def _take_warning(self, value: LastValue) -> bool:
        """Whether its holder has named its session, or has a count that no other value has used up."""
        life = value.holder.life
        if self._named_at.get((life, value.session_id), -1) >= value.returned_at:
            return True
        self._counted[life] -= 1
        return self._counted[life] >= 0

    def _may_be_stored(self, value: LastValue) -> bool:
        """The history does not show what a transition has stored if the same log entry has changed it again."""
        events = (event for event in self._events[value.session_id] if event["time"] >= value.returned_at)
        transitions = (event["value"] for event in events if event["f"] == "transition")
        writes = (one for one in transitions if one["op"] in ("set_value", "take", "keep"))
        return any(write.get("value", value.text) == value.text for write in writes)

    def _is_corrupted(self, value: LastValue, process: Process) -> bool:
        """Whether a fault has hit the file that held the value, or the node's copy of its session.

        Allowed by `SessionHost.__init__`: "The node has failed, or it stops without a majority and cannot keep the
        value on its disk."
        Allowed by docs/concepts/never-two.md, "Assumptions": "Memory is not corrupted, or the next comparison detects
        it."
        """
        disk = process.machine.disk
        if value.is_from_disk and (disk.is_damaged or disk.failures):
            return True
        faults = (event["value"] for event in self._world.history if event["f"] == "fault")
        place = f"{value.session_id} at {process.node_id}"
        return disk.is_wrong and any((fault["kind"], fault["detail"]) == ("rot", place) for fault in faults)

    def _is_restored(self, value: LastValue, node: Process) -> bool:
        """Whether its holder belongs to a restored cluster, which may have forgotten the handle's binding.

        Allowed by docs/concepts/special-cases.md, "Restored clusters": "After `raftstore recover` or `snapshot
        restore`, it is unknown what the old cluster last acknowledged."
        """
        return bool(node.core.raft.cluster_id != self._world.history[value.watched.made]["value"]["cluster"])

    def _changes(self, value: LastValue) -> Iterator[Event]:
        """Yield what has happened to the session since its handle's binding, and makes the value obsolete.

        Allowed by `SessionHost.__init__`: "The session's life, owner, binding or value changes first, for example by a
        takeover after a lost lease."
        Allowed by `SessionHost.__init__`: "A worker misses its deadline, and the session gets its next handle before
        that worker has answered."
        """
        made, events = self._world.history[value.watched.made], self._events[value.session_id]
        own_saves = {one["value"]["value"] for one in events if one["value"].get("handle") == value.watched.name}
        ends = (one["value"] for one in events if one["value"].get("made") == made["index"])
        ended_version = next(ends, made["value"])["state_version"]
        for event in events:
            fields = event["value"]
            if event["f"] == "host_made" and made["index"] < event["index"] < value.held_from:
                yield event
            elif event["f"] == "transition" and _follows(fields, made["value"]):
                is_write = fields["event"] == "ValueChanged"
                is_older = is_write and (fields["state_version"] <= ended_version or fields.get("value") in own_saves)
                if not (is_older or fields["event"] in ("Renewed", "Rebound", "Detached") or fields["op"] == "keep"):
                    yield event


def _follows(transition: dict[str, Any], made: dict[str, Any]) -> bool:
    return bool(transition["cluster"] == made["cluster"] and transition["state_version"] > made["state_version"])


def _is_on_disk(value: LastValue, process: Process | None) -> bool:
    """This bypasses the disk's calls, because a look must not take time or use up a fault."""
    if process is None:
        return False
    file = process.machine.disk.names.get(f"{process.config.node(process.node_id).data_dir}/{FILE_NAME}")
    text = value.text.encode()
    return file is not None and bytes([len(text)]) + text in file.current


def _has_ended(value: LastValue, process: Process) -> bool:
    """Whether the value's life is over at this node, whether or not the sweep has ended it."""
    machine = process.core.replica.machine
    record = machine.sessions.get(value.session_id)
    if record is None or record.created_at_ms != value.watched.handle.session.created_at_ms:
        return True
    return standing(machine, record, max(machine.clock_ms, process.core.cluster_clock.now_ms())) is not None
