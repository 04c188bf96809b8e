"""`ClusterConfig`: the whole content of a `cluster.conf`, and what can be computed from it."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Self

from raftstore.config.file import ConfigFile
from raftstore.config.nodes import NodeConfig
from raftstore.config.reading import ConfigReader
from raftstore.config.tables import (
    DEFAULT_ARCHIVE,
    SHARED_CHOICES,
    SHARED_KEYS,
    TABLES,
    Tables,
    WireguardTable,
    with_fitting_stall_limit,
)
from raftstore.errors import ConfigError
from raftstore.members import (
    CLIENT_ADDRESSES,
    LEARNER,
    ClusterMap,
    Member,
    addressed,
    known_at,
    later_defaults,
    settings_in_force,
)
from raftstore.system.mounts import is_in_memory
from raftstore.system.text_files import expanded


@dataclass(frozen=True)
class ClusterConfig(Tables):
    """The content of `cluster.conf`. Create it with `load`, which checks that all values are allowed and fit together.

    Relative paths in the file start at `base_dir`, which is the directory of the file. `source` is the path of the
    file, for messages.
    """

    cluster: str
    strategy: str
    partition_policy: str
    takeover: str = "manual"
    wireguard: WireguardTable | None = None
    nodes: tuple[NodeConfig, ...] = ()
    base_dir: Path = Path()
    source: str = "<dict>"
    ignored_keys: tuple[str, ...] = field(default=(), compare=False)  # a message for each removed key in the file
    stall_limit_follows: bool = field(default=False, compare=False)  # whether the file leaves out `loop_stall_max_ms`
    names_client_addresses: bool = field(default=False, compare=False)  # whether the file sets that key of [audit]
    worker_group: str = ""  # the Unix group whose members may be workers, or empty
    socket_dir: str = ""  # where the directories of the sockets are, relative to `base_dir`

    @classmethod
    def load(cls, path: str | Path, *, on_unknown_key: Callable[[str], None] | None = None) -> Self:
        """Read and check the file. Raises ConfigError, which names the file, the key, the problem and what to do.

        With `on_unknown_key`, an unknown key or table is skipped, and the function gets a warning about it. That is for
        tools that must read the file of a later release. Never use it for a node, which would run with the default of
        a misspelled key.
        """
        file = ConfigFile.read(path)
        reader = ConfigReader(str(path), expanded(path).parent.absolute(), file, on_unknown_key)
        return cls(**reader.read(file.values))

    @classmethod
    def from_dict(cls, data: Mapping[str, object], *, base_dir: str | Path = ".", source: str = "<dict>") -> Self:
        """Do what `load` does, but with values that are already in memory. Relative paths start at `base_dir`."""
        return cls(**ConfigReader(source, Path(base_dir).absolute()).read(data))

    @property
    def node_ids(self) -> tuple[str, ...]:
        """The ids of all nodes, in the order of the file."""
        return tuple(node.id for node in self.nodes)

    @property
    def weights(self) -> dict[str, int]:
        """How many of the new sessions should start at each node, compared with the others. This is advice only."""
        return {node.id: node.weight for node in self.nodes}

    @cached_property  # because each operation asks several times
    def is_sticky(self) -> bool:
        """Whether the id of a session permanently determines its owner, so that nodes need no consensus."""
        return self.strategy == "sticky"

    @property
    def ca_path(self) -> Path:
        """The path of the certificate authority's certificate."""
        return self.base_dir / self.tls.ca

    def archive_of(self, node_id: str) -> Path:
        """The directory with the archived audit files of a node.

        A container keeps cluster.conf in memory. The default archive is then in the node's audit directory instead.
        """
        archive = self.base_dir / self.audit.archive / node_id
        if self.audit.archive == DEFAULT_ARCHIVE and is_in_memory(archive):
            audit_dir = self.node(node_id).audit_dir
            if not is_in_memory(audit_dir):
                return audit_dir / DEFAULT_ARCHIVE
        return archive

    @property
    def tls_dir(self) -> Path:
        """The directory with the certificates and keys of the nodes."""
        return self.base_dir / self.tls.dir

    def node(self, node_id: str) -> NodeConfig:
        """Return the settings from that node's `[[node]]` table. Raises ConfigError if there is no such node.

        Their `public_address` is where your server should accept clients. It has a `host` and a `port`, and is None if
        the table does not set it.
        """
        for node in self.nodes:
            if node.id == node_id:
                return node
        known = ", ".join(self.node_ids)
        raise ConfigError(f"{self.source}: node: there is no node {node_id!r}. Use one of: {known}")

    def check_founding(self) -> None:
        """Raise ConfigError if a new cluster should not start with this many voters. Later any number is allowed."""
        votes = sum(node.role != LEARNER for node in self.nodes)
        if self.is_sticky or votes in (1, 3, 5, 7):
            return
        advice = "Use 1, 3, 5 or 7."
        if votes < 7:
            advice += " `raftstore init --witness HOST` adds a node that only votes."
        if votes % 2 == 0:
            why = f"survive no more failures than {votes - 1} would, and have failures more often"
        else:
            why = "are too many, because every change waits for a majority of them"
        raise ConfigError(f"{self.source}: node: {votes} voting nodes {why}. {advice}")

    @property
    def founder(self) -> str:
        """The node that writes the first cluster map. It is the voter with the smallest id."""
        return min(node.id for node in self.nodes if node.role != LEARNER)

    def settings(self) -> dict[str, int | str]:
        """Return every setting that all nodes share, by names such as "timing.lease_ttl_ms".

        They go into the first cluster map. From then on the map applies, not this file. A setting of a later
        protocol level is left out while it has its default.
        """
        defaults = later_defaults()
        return {name: value for name, value in self._shared_values().items() if value != defaults.get(name)}

    def changes_of(self, cluster_map: ClusterMap) -> dict[str, int | str]:
        """Return the settings whose values in this file differ from those in force in a cluster map.

        A file that does not set `audit.client_addresses` agrees with either choice. Otherwise its default would start
        to record the addresses that a cluster has omitted so far.
        """
        found = settings_in_force(cluster_map)
        if not self.names_client_addresses:
            found.pop(CLIENT_ADDRESSES, None)
        return {name: value for name, value in self._shared_values().items() if found.get(name, value) != value}

    def _shared_values(self) -> dict[str, int | str]:
        shared: dict[str, int | str] = {key: getattr(self, key) for key in SHARED_CHOICES}
        return shared | {f"{table}.{key}": getattr(getattr(self, table), key) for table, key in SHARED_KEYS}

    def first_map(self, cluster_id: str, level: int, store_ids: Mapping[str, int]) -> ClusterMap:
        """Return the map with which a cluster of these nodes starts. `store_ids` has 0 for a node without a seat."""
        members = [
            Member(node.id, str(node.peer), node.role, node.weight, 0 if node.role == LEARNER else store_ids[node.id])
            for node in sorted(self.nodes, key=lambda node: node.id)
            if node.id in store_ids
        ]
        settings = tuple(sorted(known_at(level, self.settings()).items()))
        first = ClusterMap(1, cluster_id, level, tuple(members), settings)
        return addressed(first, self.public_addresses_for(first))

    def public_addresses_for(self, cluster_map: ClusterMap) -> dict[str, str]:
        """Return the public addresses of this file that belong in a map, which are those of its members.

        A sticky node sends clients to nodes that are not members of its own cluster, so its map holds all of them.
        """
        return {
            node.id: str(node.public_address)
            for node in self.nodes
            if node.public_address is not None and (self.is_sticky or cluster_map.member(node.id))
        }

    def unused_public_addresses(self, cluster_map: ClusterMap) -> list[str]:
        """Describe the public addresses in this file that differ from the cluster map."""
        return [
            f"public_address of {node_id} is {cluster_map.public_address(node_id) or 'not set'}, and not {address}"
            for node_id, address in self.public_addresses_for(cluster_map).items()
            if cluster_map.public_address(node_id) != address
        ]

    def with_settings(self, settings: Mapping[str, int | str]) -> Self:
        """Return this configuration with the settings of a cluster map in place of the file's.

        Names that this release does not know are left out. The values are not checked again.
        """
        changed: dict[str, Any] = {key: settings[key] for key in SHARED_CHOICES if key in settings}
        for table, key in SHARED_KEYS:
            if (name := f"{table}.{key}") in settings:
                changed[table] = replace(changed.get(table, getattr(self, table)), **{key: settings[name]})
        if self.stall_limit_follows and "timing" in changed:
            changed["timing"] = with_fitting_stall_limit(changed["timing"])
        return replace(self, **changed)

    def differences(self, cluster_map: ClusterMap) -> list[str]:
        """Describe where this file differs from the cluster map. The map takes precedence, so this is harmless."""
        found = settings_in_force(cluster_map)
        differing = [f"{key} is {found[key]}, and not {mine}" for key, mine in self.changes_of(cluster_map).items()]
        if not self.is_sticky:
            here = set(self.node_ids)
            there = set(cluster_map.node_ids)
            differing += [f"{node_id} is a member, but has no [[node]] table" for node_id in sorted(there - here)]
            differing += [f"{node_id} has a [[node]] table, but is not a member" for node_id in sorted(here - there)]
        return differing + self.unused_public_addresses(cluster_map)

    def other_addresses(self, cluster_map: ClusterMap) -> list[str]:
        """Describe the members that have a different address in the cluster map than in this file."""
        unnamed = [
            f"{node.id} has the public address {address}, which its [[node]] table does not name"
            for node in self.nodes
            if node.public_address is None and (address := cluster_map.public_address(node.id))
        ]
        return unnamed + [
            f"{node.id} has the address {member.address}, and not {node.peer}"
            for node in self.nodes
            if not self.is_sticky and (member := cluster_map.member(node.id)) and member.address != str(node.peer)
        ]

    def check_settings(self, settings: Mapping[str, int | str]) -> None:
        """Raise ConfigError unless these are shared settings, with values that are allowed and fit together."""
        reader = ConfigReader("settings", self.base_dir)
        shared = self._shared_values()
        for name in settings:
            table, _, key = name.partition(".")
            is_in_table = table in TABLES and key in (f.name for f in fields(TABLES[table]))
            if name not in shared and (is_in_table or name in ("worker_group", "socket_dir")):
                problem = "each node has its own value of this key"
                raise reader.fail(name, problem, "Change it in cluster.conf, and restart the node.")
        reader.known("", settings, tuple(shared))
        reader.shared_choices(settings)
        for table, kind in TABLES.items():
            names = [name for name in settings if name.startswith(f"{table}.")]
            reader.table(table, kind, {name.removeprefix(f"{table}."): settings[name] for name in names})
        now = self.with_settings({**later_defaults(), **settings})
        reader.check_timing(now.timing)
        reader.check_bounds(now.sessions, now.limits, now.storage)
