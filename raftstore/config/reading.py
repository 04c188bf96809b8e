"""Checks the content of a `cluster.conf`, and stops at the first problem with a message of one line.

The message has the form "FILE: line N: KEY: problem. What to do." `tables.py` says which values each key may have, and
`keys.py` checks them. This file adds the rules that concern several keys, such as "a lease must last longer than an
election". `nodes.py` and `wireguard.py` do that for their tables.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from raftstore.config.keys import PLAIN_TOP_KEYS, KeyReader
from raftstore.config.nodes import read_nodes
from raftstore.config.tables import (
    SHARED_CHOICES,
    SHORT_LEASE_MIN_MS,
    STRATEGIES,
    TABLES,
    LimitsTable,
    SessionsTable,
    StorageTable,
    TimingTable,
    with_fitting_stall_limit,
)
from raftstore.config.wireguard import read_wireguard

CLUSTER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z")
_GROUP = re.compile(r"(?![0-9]{10,}\Z)\w[\w.@-]{0,63}\Z", re.ASCII)  # a name, or a number that fits a group id
_TOP_KEYS = (*PLAIN_TOP_KEYS, "node", "wireguard", *TABLES)


class ConfigReader(KeyReader):
    """Checks plain data and turns it into the arguments of ClusterConfig."""

    def read(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of ClusterConfig. Raises ConfigError at the first problem."""
        data = self.known("", data, _TOP_KEYS)
        values: dict[str, Any] = {"base_dir": self.base_dir, "source": self.source}
        values["cluster"] = self.cluster_name(data)
        values["strategy"] = self.choice(data, "strategy", STRATEGIES)
        values |= self.shared_choices(data)
        values["worker_group"] = self.worker_group(data)
        values["socket_dir"] = self.socket_dir(data)
        for name, kind in TABLES.items():
            values[name] = self.table(name, kind, data.get(name, {}))
        if "heartbeat_interval_ms" not in data.get("timing", {}):
            values["timing"] = _with_fitting_heartbeat(values["timing"])
        values["stall_limit_follows"] = "loop_stall_max_ms" not in data.get("timing", {})
        if values["stall_limit_follows"]:
            values["timing"] = with_fitting_stall_limit(values["timing"])
        values["names_client_addresses"] = "client_addresses" in data.get("audit", {})
        self.check_timing(values["timing"])
        self.check_bounds(values["sessions"], values["limits"], values["storage"])
        values["nodes"] = read_nodes(self, data.get("node"), values)
        values["wireguard"] = None
        if "wireguard" in data:
            values["wireguard"] = read_wireguard(self, data["wireguard"], values["strategy"], values["nodes"])
        values["ignored_keys"] = tuple(self._ignored_keys)
        return values

    def cluster_name(self, data: Mapping[str, object]) -> str:
        """Return the name of the cluster, which has no default."""
        name = data.get("cluster")
        if isinstance(name, str) and CLUSTER_NAME.match(name):
            return name
        remedy = "Use 1 to 64 letters, digits, '.', '_' and '-', as in cluster = \"vpn\"."
        raise self.refuse("cluster", name, remedy)

    def worker_group(self, data: Mapping[str, object]) -> str:
        """Return the group whose members may be workers, or an empty string. Only a node's machine can look it up."""
        group = data.get("worker_group", "")
        if isinstance(group, str) and (not group or _GROUP.match(group)):
            return group
        remedy = 'Write the name or the number of one group in quotes, as in worker_group = "www-data".'
        raise self.refuse("worker_group", group, remedy)

    def socket_dir(self, data: Mapping[str, object]) -> str:
        """Return the directory that holds `run` and `run-workers`, or an empty string for that of the file."""
        return self._with_home("socket_dir", self.text("socket_dir", data.get("socket_dir", ""), empty=True))

    def shared_choices(self, data: Mapping[str, object]) -> dict[str, str]:
        """Return the shared keys that have no table."""
        chosen = {key: self.choice(data, key, allowed) for key, allowed in SHARED_CHOICES.items()}
        if chosen == {"partition_policy": "terminate", "takeover": "auto"}:
            problem = 'it is "auto", but partition_policy = "terminate" would end the same sessions at the same moment'
            raise self.fail("takeover", problem, 'Use "manual", or partition_policy = "deny".')
        return chosen

    def check_timing(self, t: TimingTable) -> None:
        """Check that the times in [timing] can work together.

        Together with the range of `max_clock_drift_ppm`, these rules make every lease longer than four heartbeats, even
        after the allowance for clock drift. So a healthy node always has time to renew its lease.
        """
        lowest = t.election_timeout_min_ms
        highest = t.election_timeout_max_ms
        if 3 * t.heartbeat_interval_ms > lowest:
            problem = f"{t.heartbeat_interval_ms} is more than a third of election_timeout_min_ms ({lowest})"
            why = "so one lost heartbeat could start an election"
            raise self.fail("timing.heartbeat_interval_ms", f"{problem}, {why}", f"Use at most {lowest // 3}.")
        if lowest >= highest:
            problem = f"{lowest} is not below election_timeout_max_ms ({highest})"
            why = "so all nodes would start elections at the same time and none would win"
            raise self.fail("timing.election_timeout_min_ms", f"{problem}, {why}", "Raise election_timeout_max_ms.")
        if t.lease_ttl_ms < 2 * highest:
            problem = f"{t.lease_ttl_ms} is less than twice election_timeout_max_ms ({highest})"
            why = "so every node could lose its lease during an election"
            raise self.fail("timing.lease_ttl_ms", f"{problem}, {why}", f"Use at least {2 * highest}.")
        if t.short_lease_ms and not SHORT_LEASE_MIN_MS <= t.short_lease_ms <= t.lease_ttl_ms // 2:
            allowed = f"between {SHORT_LEASE_MIN_MS} and half of lease_ttl_ms ({t.lease_ttl_ms})"
            remedy = "Use a value in that range, raise lease_ttl_ms, or use 0 for no short lease."
            raise self.fail("timing.short_lease_ms", f"{t.short_lease_ms} is not {allowed}", remedy)
        self._check_fit("timing.op_timeout_ms", t.op_timeout_ms, "op_timeout_max_ms", t.op_timeout_max_ms)

    def check_bounds(self, sessions: SessionsTable, limits: LimitsTable, storage: StorageTable) -> None:
        """Check the limits that depend on each other.

        A log entry must fit twice into the queue for a peer and into one file of the log. Otherwise a large entry could
        never be sent or stored.
        """
        twice = 2 * limits.entry_bytes_max
        self._check_fit("sessions.ttl_default_ms", sessions.ttl_default_ms, "ttl_max_ms", sessions.ttl_max_ms)
        self._check_fit("limits.entry_bytes_max", twice, "send_queue_bytes_max", limits.send_queue_bytes_max)
        self._check_fit("limits.entry_bytes_max", twice, "wal_segment_bytes", storage.wal_segment_bytes)

    def _check_fit(self, key: str, needed: int, bound: str, most: int) -> None:
        if needed > most:
            what = f"twice this value is {needed}, which" if key == "limits.entry_bytes_max" else str(needed)
            raise self.fail(key, f"{what} is above {bound} ({most})", f"Lower it, or raise {bound}.")


def _with_fitting_heartbeat(timing: TimingTable) -> TimingTable:
    """Shorten the default heartbeat if three of them do not fit into the election timeout that the file has chosen."""
    fitting_ms = min(timing.heartbeat_interval_ms, timing.election_timeout_min_ms // 3)
    return replace(timing, heartbeat_interval_ms=fitting_ms)
