"""Finds out from the audit trail who added each WireGuard client, and when.

The trail names the entries of the shared table that an operation wrote, so adding a client looks like changing it. The
first write is the addition if the trail is whole up to there, or if the client's next event creates its session.
"""

import asyncio
from collections import defaultdict
from contextlib import aclosing
from typing import NamedTuple

from raftstore.audit.lines import GAP_EVENT
from raftstore.audit.search import entries_changed_by
from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.page.history import Event
from raftstore.page.lanes import CREATION_EVENTS
from raftstore.system.shell import shell_command
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED

ORIGIN_EVENTS_MAX = 100_000  # The page searches this many of the newest events, and names the command for older ones.
ORIGIN_READ_MAX_S = 60.0  # for one attempt to read them. The next one continues where it stopped.
ORIGIN_WAIT_S = 1.0  # After that a client's details appear without their origin, and get it later.


class Origin(NamedTuple):
    """Who added a client, and when."""

    by: str
    at_ms: int


class Origins:
    """The origins of the existing clients. Feed it each event in order."""

    def __init__(self) -> None:
        self._origins: dict[str, Origin | None] = {}  # None for a client that is older than the events
        self._unconfirmed: dict[str, Origin] = {}  # first writes that may have been mere changes
        self._is_whole = True

    def of(self, name: str) -> Origin | None:
        """Return a client's origin, if the events show it."""
        return self._origins.get(name)

    def skip(self) -> None:
        """Note that events are missing. Any client may have been removed and added again in them."""
        self._origins.clear()
        self._unconfirmed.clear()
        self._is_whole = False

    def read(self, event: Event) -> None:
        """Process the next event."""
        if event["event"] in (GAP_EVENT, "Restored"):
            self.skip()
        elif event["event"] == "TableChanged":
            self._read_change(event)
        elif event["event"] != "Refused":
            origin = self._unconfirmed.pop(event["session_id"], None)
            if origin and event["event"] in CREATION_EVENTS:
                self._origins[event["session_id"]] = origin

    def _read_change(self, event: Event) -> None:
        writes: defaultdict[str, list[bool]] = defaultdict(list)  # Disabling deletes one entry, and writes the other.
        for entry, is_written in entries_changed_by(event).items():
            if entry.startswith((CLIENTS, DISABLED)):
                writes[entry.partition("/")[2]].append(is_written)
        origin = Origin(event["asked_by"] or event["node"], event["wall_ms"])
        for name, are_written in writes.items():
            self._unconfirmed.pop(name, None)
            if not any(are_written):
                self._origins.pop(name, None)
            elif name not in self._origins:
                self._origins[name] = origin if self._is_whole else None
                if all(are_written):
                    self._unconfirmed[name] = origin


class OriginSearch:
    """Reads the trail in the background. It starts only when a browser asks, and reads each event once."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._origins = Origins()
        self._number = 0  # of the last event that was read
        self._has_skipped = False  # whether there were more than ORIGIN_EVENTS_MAX
        self._has_caught_up = False  # Until then an origin may be that of an earlier client with the same name.
        self._reading: asyncio.Task[str | None] | None = None

    async def about(self, name: str) -> dict[str, object]:
        """Return the fields of the client's `Origin`, or else `why` it is unknown."""
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read())
        reading = self._reading
        await asyncio.wait([reading], timeout=ORIGIN_WAIT_S)
        problem = reading.result() if reading.done() else "Searching the audit trail for who added it."
        if self._has_caught_up and (origin := self._origins.of(name)):
            return origin._asdict()
        if problem or not self._has_skipped:
            return {"why": problem or "The audit trail no longer says who added it."}
        command = shell_command("raftstore audit tail --session", name)
        return {"why": f"The last {ORIGIN_EVENTS_MAX:,} audit events do not say who added it. Search all: {command}"}

    async def close(self) -> None:
        """Stop reading."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait([self._reading])

    async def _read(self) -> str | None:
        """Read the new events. Returns why that failed, or None."""
        try:
            async with asyncio.timeout(ORIGIN_READ_MAX_S), self._cluster.connect() as client:
                first = (await client.status())["event_seq"] - ORIGIN_EVENTS_MAX
                if self._number < first:
                    self._number = first
                    self._has_skipped = True
                    self._has_caught_up = False
                    self._origins.skip()
                async with aclosing(client.events(self._number, follow=False)) as events:  # type: ignore[type-var]
                    async for event in events:
                        self._number = event["number"]
                        self._origins.read(event)
        except RaftstoreError, TimeoutError:
            return "The audit trail cannot be read now, so it is unknown who added it."
        self._has_caught_up = True
        return None
