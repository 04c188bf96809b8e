"""How `raftstore run` waits for what is not ready yet at boot: the clock, and the network devices of a gateway.

The node does not run meanwhile. It would hold a lease for clients that it cannot serve, so no other gateway could take
them. A gateway that may resign waits without a lease instead, and its node votes (`raftstore/gateway/lifecycle.py`).

The node's own address and the name server are no matter for this module, because the node can work without them while
its listener waits (`raftstore/store/transport/listener.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from raftstore.errors import TransportError
from raftstore.store.transport.tls import certificates_in

log = logging.getLogger("raftstore.cli.boot")  # Operators filter their logs by this name.

POLL_S = 0.5
# If nothing shows when a problem has passed, the node starts again to find out. The pause doubles between these values.
PAUSE_MIN_S = 1.0
PAUSE_MAX_S = 30.0  # the longest pause between two starts of a gateway whose machine is not ready


class Boot:
    """Waits until a node can start. Each wait ends early when `stop` is set. `notify` gets a status line."""

    def __init__(self, node_id: str, stop: asyncio.Event, notify: Callable[[str], None]) -> None:
        self._node_id = node_id
        self._stop = stop
        self._notify = notify
        self._last_reason = ""
        self._pause_s = PAUSE_MIN_S

    async def wait_for_clock(self, certificate: Path) -> None:
        """Wait while the node's certificate is not valid yet, as on a machine without a battery before NTP has run."""
        while not self._stop.is_set() and (start := _valid_from(certificate)) is not None:
            if start <= datetime.now(UTC):
                return
            self._report(f"{certificate} is not valid before {start:%Y-%m-%d %H:%M} UTC (set this machine's clock)")
            await self._sleep(POLL_S)

    async def wait_after(self, problem: str, devices: Sequence[str]) -> None:
        """Wait until another start makes sense, after one has failed for a reason that may pass."""
        self._report(problem)
        if not _devices_exist(devices):
            while not self._stop.is_set() and not _devices_exist(devices):
                await self._sleep(POLL_S)
            return
        await self._sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)

    def end(self) -> None:
        """Take note that the node has started."""
        if self._last_reason:
            log.info("%s has started and waits no longer", self._node_id)
            self._notify("")

    def _report(self, why: str) -> None:
        if why != self._last_reason:
            self._last_reason = why
            log.warning("%s waits, because it cannot start yet: %s", self._node_id, why)
            self._notify(f"Waiting: {why}")

    async def _sleep(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()


def _valid_from(certificate: Path) -> datetime | None:
    """Return when a certificate becomes valid, or None if it cannot be read. The start of the node reports that."""
    try:
        return certificates_in(certificate)[0].not_valid_before_utc
    except TransportError:
        return None


def _devices_exist(devices: Sequence[str]) -> bool:
    return set(devices) <= {name for _, name in socket.if_nameindex()}
