"""How `raftstore run` waits for prerequisites at boot: a valid certificate, and a gateway's network devices.

The node is not started in the meantime. It would hold a lease for clients that it cannot serve, so no other gateway
could take them. A gateway that may resign waits without a lease instead, and its node votes
(`raftstore/gateway/lifecycle.py`).

The node's own address and DNS are not handled here, because the node can work without them while its listener waits
(`raftstore/transport/listener.py`).
"""

import asyncio
import contextlib
import itertools
import logging
import os
import socket
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.errors import TransportError
from raftstore.storage import identity
from raftstore.system.shell import shell_command
from raftstore.transport.tls import CertificateDatesError, TlsFiles, check_name, check_usable, server_context

log = logging.getLogger("raftstore.cli.boot")  # Operators filter their logs by this name.

POLL_S = 0.5
# If there is no way to detect that a problem has cleared, the node simply retries. The delay doubles between these
# bounds.
PAUSE_MIN_S = 1.0
PAUSE_MAX_S = 30.0  # the longest pause between two starts of a gateway whose machine is not ready


class Boot:
    """Waits until a node can start. Each wait ends early when `stop` is set. `notify` receives a status line."""

    def __init__(self, node_id: str, stop: asyncio.Event, notify: Callable[[str], None]) -> None:
        self._node_id = node_id
        self._stop = stop
        self._notify = notify
        self._last_reason = ""
        self._pause_s = PAUSE_MIN_S

    async def wait_for_certificate(self, files: TlsFiles) -> None:
        """Wait while the node's certificate is expired or not yet valid, until a renewal or NTP fixes that.

        A renewal replaces the files one at a time. So once this is waiting, it also waits while the files do not match.
        Otherwise, mismatched files are checked once more, and then this leaves it to the caller to report them.
        """
        is_waiting = False
        for attempt in itertools.count():
            try:
                check_usable(files, self._node_id, datetime.now(UTC))
                return
            except TransportError as problem:
                is_waiting = is_waiting or isinstance(problem, CertificateDatesError)
                if is_waiting:
                    self._report(str(problem))
                elif attempt > 0:
                    return
            await self._sleep(POLL_S)
            if self._stop.is_set():
                return

    async def wait_after(self, problem: str, devices: Sequence[str]) -> None:
        """After a start has failed for a temporary reason, wait until it is worth retrying."""
        self._report(problem)
        if not _devices_exist(devices):
            while not self._stop.is_set() and not _devices_exist(devices):
                await self._sleep(POLL_S)
            return
        await self._sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)

    def end(self) -> None:
        """Record that the node has started."""
        if self._last_reason:
            log.info("%s has finished waiting and started", self._node_id)
            self._notify("")

    def _report(self, why: str) -> None:
        if why != self._last_reason:
            self._last_reason = why
            log.warning("%s cannot start yet and is waiting: %s", self._node_id, why)
            self._notify(f"Waiting: {why}")

    async def _sleep(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()


def check_certificates(config: ClusterConfig, node: NodeConfig) -> None:
    """Raise TransportError if the first start of this node would fail on a certificate file.

    A node opens its data directory before it reads these files. A failed first start would thus leave a log behind, for
    which `raftstore init --certificates` refuses. A node that has a log checks them itself, after that log.
    """
    if os.path.exists(node.data_dir / identity.FILE_NAME):
        return
    for path in (config.ca_path, node.cert, node.key):
        if _is_missing(path):
            command = shell_command("raftstore init --certificates", config.source)
            raise TransportError(
                f"{path}: no such file. If the cluster already exists, copy its {config.ca_path.name} and this node's "
                f"certificate and key here. Only a new cluster needs `{command}`, which creates them for all nodes."
            )
    files = TlsFiles(config.ca_path, node.cert, node.key)
    server_context(files)
    check_name(files, check_usable(files, node.id, datetime.now(UTC)), config.cluster, node.id)


def _is_missing(path: Path) -> bool:
    """An inaccessible file does not count as missing, because reading it gives a better error."""
    try:
        path.stat()
    except OSError as problem:
        return isinstance(problem, FileNotFoundError)
    return False


def _devices_exist(devices: Sequence[str]) -> bool:
    return set(devices) <= {name for _, name in socket.if_nameindex()}
