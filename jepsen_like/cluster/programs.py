"""The program that runs as a node: `raftstore run`, or a small gateway that embeds the same node.

A program writes its configuration, and provides the commands that start its processes. The cluster decides when and
where they run.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from jepsen_like.cluster.hosts import Hosts
from raftstore.testing.files import write_cluster, write_config

TIMING_MS = {
    "election_timeout_min_ms": 300,
    "election_timeout_max_ms": 600,
    "heartbeat_interval_ms": 75,
    "lease_ttl_ms": 2_000,
    "op_timeout_ms": 1_500,
}
SESSIONS_MS = {"ttl_default_ms": 60_000, "reattach_window_ms": 8_000, "freeze_timeout_ms": 2_000}
MAX_CLOCK_DRIFT_PPM = 10_000
DATA = "files"  # the data directory on the disk of each node
STORAGE = {
    "disk_free_min_bytes": 0,
    "wal_segment_bytes": 2 << 20,
    "snapshot_every_entries": 400,  # often, so that logs are compacted and snapshots sent within a minute
}


class Program(Protocol):
    """The software under test."""

    def write(self, directory: Path, nodes: Sequence[str], hosts: Hosts) -> None:
        """Write everything that the processes read into `directory`."""

    def command(self, directory: Path, node: str, hosts: Hosts) -> list[str]: ...

    def parameters(self) -> dict[str, object]:
        """Return what checkers must know: the policy, and the timing in milliseconds."""


@dataclass(frozen=True)
class Raftstore:
    """`raftstore run`. With `gateway`, a process that embeds the node and answers UDP packets of sessions it owns."""

    policy: str = "deny"
    gateway: bool = False
    timing_ms: Mapping[str, int] = field(default_factory=lambda: dict(TIMING_MS))
    sessions_ms: Mapping[str, int] = field(default_factory=lambda: dict(SESSIONS_MS))

    def write(self, directory: Path, nodes: Sequence[str], hosts: Hosts) -> None:
        write_cluster(directory, _tables(nodes, hosts), **self._settings())

    def write_config(self, directory: Path, nodes: Sequence[str], hosts: Hosts) -> None:
        """Rewrite cluster.conf after node addresses have changed. The certificates stay."""
        new = directory / "cluster.conf.new"
        write_config(new, _tables(nodes, hosts), **self._settings())
        new.replace(directory / "cluster.conf")  # A node that is starting right now reads the old file or the new one.

    def _settings(self) -> dict[str, object]:
        timing = {**self.timing_ms, "max_clock_drift_ppm": MAX_CLOCK_DRIFT_PPM}
        return {"partition_policy": self.policy, "timing": timing, "sessions": self.sessions_ms, "storage": STORAGE}

    def command(self, directory: Path, node: str, hosts: Hosts) -> list[str]:
        config = str(directory / "cluster.conf")
        if not self.gateway:
            return [sys.executable, "-m", "raftstore", "run", "--config", config, "--node", node]
        host, port = hosts.udp(node)
        return [sys.executable, "-m", "jepsen_like.cluster.gateway", config, node, host, str(port)]

    def parameters(self) -> dict[str, object]:
        known = {"policy": self.policy, "max_clock_drift_ppm": MAX_CLOCK_DRIFT_PPM}
        return {**known, **self.timing_ms, **self.sessions_ms}


def _tables(nodes: Sequence[str], hosts: Hosts) -> dict[str, dict[str, str]]:
    return {
        node: {"peer": hosts.peer(node), "bind": hosts.bind(node), "data_dir": f"data/{node}/{DATA}"} for node in nodes
    }


def of_next_release(command: Sequence[str]) -> list[str]:
    """Return the command that runs the same Python program with the next release."""
    return _through(command, "jepsen_like.cluster.next_release")


def with_defect(command: Sequence[str], defect: str | None) -> list[str]:
    """Return the command that runs the same Python program with the planted defect of this name, if there is one."""
    return list(command) if defect is None else _through(command, "jepsen_like.defects.launch", defect)


def _through(command: Sequence[str], *launcher: str) -> list[str]:
    place = command.index("-m") + 1
    return [*command[:place], *launcher, *command[place:]]
