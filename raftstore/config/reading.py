"""Checks the content of a `cluster.conf`, and stops at the first problem with a message of one line.

The message has the form "FILE: line N: KEY: problem. What to do." `tables.py` says which values each key may have. This
file adds the rules that concern several keys, such as "a lease must last longer than an election". It also fills in the
defaults of the nodes and makes paths absolute.
"""

from __future__ import annotations

import difflib
import hashlib
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

from raftstore.config.addresses import Address, ApiEndpoint
from raftstore.config.file import ConfigFile
from raftstore.config.pasted_addresses import read_public_address
from raftstore.config.tables import (
    REMOVED_KEYS,
    SHARED_CHOICES,
    SHORT_LEASE_MIN_MS,
    STRATEGIES,
    TABLES,
    WEIGHT_MAX,
    LimitsTable,
    SessionsTable,
    StorageTable,
    TimingTable,
    WireguardTable,
    with_fitting_stall_limit,
)
from raftstore.config.timings import SHORTHAND
from raftstore.config.wireguard import read_wireguard
from raftstore.errors import ConfigError
from raftstore.excerpts import beginning_of
from raftstore.members import LEARNER, MEMBERS_MAX, ROLES, VOTER, WITNESS
from raftstore.system.text_files import character_name, expanded

SHOWN_VALUE_CHARS_MAX = 200  # in a message

NODE_ID = re.compile(r"[a-z0-9-]{1,32}\Z")
CLUSTER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z")
BIND_KEYS = {"peer": "bind", "api": "api_bind"}  # where others call a node, and where it listens for them
_GROUP = re.compile(r"(?![0-9]{10,}\Z)\w[\w.@-]{0,63}\Z", re.ASCII)  # a name, or a number that fits a group id
_PLAIN_TOP_KEYS = ("cluster", "strategy", *SHARED_CHOICES, "worker_group", "socket_dir")
_TOP_KEYS = (*_PLAIN_TOP_KEYS, "node", "wireguard", *TABLES)
_NODE_KEYS = ("id", "peer", "bind", "api", "api_bind", "public_address", "role", "weight", "data_dir", "cert", "key")
_PATH_KEYS = ("data_dir", "dir", "archive", "ca", "cert", "key")  # in whichever table
_WILDCARDS = ("0.0.0.0:", "[::]:", "tcp:0.0.0.0:", "tcp:[::]:")


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """What the file says about one node. All paths are absolute."""

    id: str
    peer: Address  # where the other nodes connect to
    bind: Address  # where the node listens, which is `peer` unless the file says otherwise
    api: ApiEndpoint
    data_dir: Path
    audit_dir: Path
    cert: Path
    key: Path
    weight: int  # how many new sessions should start here, compared with the other nodes
    role: str  # what the node is in a new cluster, see raftstore/members/cluster_map.py
    public_address: Address | None = None  # where the clients of the VPN reach the node
    local_socket: Path | None = None  # for workers of the node's own user, if `api` is a TCP port
    group_socket: Path | None = None  # for workers in `worker_group`, if that is set
    api_bind: Address | None = None  # where the API listens, if that is not the address at which `api` is called

    @property
    def api_listens_at(self) -> Address | None:
        """Where the API listens, or None for a Unix socket.

        It never follows `bind`, because that would expose an API that is meant to be on loopback.
        """
        return self.api_bind or self.api.address

    @property
    def worker_socket(self) -> Path:
        """The socket for a `WorkerHost` on the node's machine. With `worker_group`, it is that group's socket."""
        path = self.group_socket or self.local_socket or self.api.path
        if path is None:
            raise ConfigError(f"node {self.id}: it has no socket for workers, because that path is another node's api")
        return path


def node_tag(node_id: str) -> str:
    """Return the 8 hexadecimal characters that identify this node in its session ids."""
    return hashlib.sha256(b"node\0" + node_id.encode("ascii")).hexdigest()[:8]


class ConfigReader:
    """Checks plain data and turns it into the arguments of ClusterConfig.

    `source` is the file's name for messages. Relative paths start at `base_dir`. `file` provides line numbers.
    With `on_unknown_key`, an unknown key or table is skipped, and the function gets a warning about it.
    """

    def __init__(
        self,
        source: str,
        base_dir: Path,
        file: ConfigFile | None = None,
        on_unknown_key: Callable[[str], None] | None = None,
    ) -> None:
        self.source = source
        self.base_dir = base_dir
        self._ignored_keys: list[str] = []
        self._file = file
        self._on_unknown_key = on_unknown_key

    def fail(self, key: str, problem: str, remedy: str) -> ConfigError:
        """Return the error for one key. `remedy` says what to do, and ends with a period or a question mark."""
        return self._error(key, f"{problem}. {remedy}")

    def _error(self, key: str, sentences: str) -> ConfigError:
        return ConfigError(self._message(key, sentences))

    def _message(self, key: str, sentences: str) -> str:
        line = self._line_of(key) or self._line_of(key.rpartition(".")[0])  # A missing key has only its table.
        place = f"{self.source}: line {line}" if line else self.source
        shown = beginning_of(key if key.isprintable() else repr(key), SHOWN_VALUE_CHARS_MAX)
        return f"{place}: {shown}: {sentences}"

    def _line_of(self, key: str) -> int | None:
        return None if self._file is None else self._file.line_of(key)

    def refuse(self, key: str, value: object, remedy: str) -> ConfigError:
        """Return the error for a key whose value is not allowed, or is missing (None)."""
        return self.fail(key, _problem_with(value), remedy)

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
        values["nodes"] = self.nodes(data.get("node"), values)
        values["wireguard"] = None
        if "wireguard" in data:
            values["wireguard"] = read_wireguard(self, data["wireguard"], values["strategy"], values["nodes"])
        values["ignored_keys"] = tuple(self._ignored_keys)
        return values

    def known(self, where: str, data: Mapping[str, Any], keys: tuple[str, ...]) -> dict[str, Any]:
        """Check that a table has no key but `keys`, and return their entries. `where` is its name, or empty at the top.

        A misspelled key would otherwise be ignored, and its default would silently apply.
        """
        for name in data:
            if name in keys:
                continue
            key = f"{where}.{name}" if where else str(name)
            if (where, name) in REMOVED_KEYS:
                self._ignored_keys.append(self._message(key, "this key was removed, and is ignored. Delete it."))
            elif self._on_unknown_key is None:
                remedy = self._proper_place(where, name, keys) or _spelling_advice(str(name), keys)
                raise self.fail(key, "this key is unknown here", remedy)
            else:
                warning = "ignoring this unknown key. It is misspelled, misplaced, or belongs to a later release."
                self._on_unknown_key(self._message(key, warning))
        return {name: value for name, value in data.items() if name in keys}

    def _proper_place(self, where: str, name: str, keys: tuple[str, ...]) -> str | None:
        """Say where a key of another table belongs. People add keys at the end, which is in the last node's table."""
        if where and name in _PLAIN_TOP_KEYS:
            if line := self._line_of(name):
                return f"It belongs at the top of the file, where line {line} already sets it. Change it there."
            first = self._file and self._file.first_heading
            return f"It belongs at the top of the file, above the first table{f' on line {first}' if first else ''}."
        if where and name in (*TABLES, "wireguard"):
            return f"Write [{name}] on its own line, and its keys below that."
        tables = (TABLES | {"wireguard": WireguardTable}) if self._line_of("wireguard") else TABLES
        home = next((table for table, kind in tables.items() if name in (f.name for f in fields(kind))), None)
        if home is not None and f"{home}.{name}" not in keys:
            line = self._line_of(home)
            return f"It belongs in [{home}]{f', which starts on line {line}' if line else ''}."
        return "It belongs in the [[node]] table of a node." if self._file and name in _NODE_KEYS else None

    def with_homes(self, where: str, table: Mapping[str, Any]) -> dict[str, Any]:
        """Return a table whose values are checked, with `~` expanded in its paths."""
        paths = {key: self._with_home(f"{where}.{key}", table[key]) for key in _PATH_KEYS if key in table}
        if table.get("api", "").startswith("unix:"):
            paths["api"] = "unix:" + self._with_home(f"{where}.api", table["api"].removeprefix("unix:"))
        return {**table, **paths}

    def _with_home(self, key: str, path: str) -> str:
        if not path.startswith("~"):
            return path
        if os.path.exists(literal := self.base_dir / path):  # A node may have kept its data there.
            problem = f"{literal} exists, so {path!r} may mean either that or a path in a home directory"
            raise self.fail(key, problem, 'Write "./" before the "~" to keep using it, or else write the full path.')
        if not (whole := expanded(path)).is_absolute():
            problem = f"this machine has no home directory for {path.partition('/')[0]!r}"
            raise self.fail(key, problem, "Write the full path.")
        return str(whole)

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

    def choice(self, data: Mapping[str, object], key: str, allowed: tuple[str, ...], where: str = "") -> str:
        """Return the value of a key that allows only a few words. The first one is the default."""
        value = data.get(key, allowed[0])
        if value in allowed and isinstance(value, str):
            return value
        raise self.refuse(where + key, value, "Use " + " or ".join(f'"{word}"' for word in allowed) + ".")

    def shared_choices(self, data: Mapping[str, object]) -> dict[str, str]:
        """Return the shared keys that have no table."""
        chosen = {key: self.choice(data, key, allowed) for key, allowed in SHARED_CHOICES.items()}
        if chosen == {"partition_policy": "terminate", "takeover": "auto"}:
            problem = 'it is "auto", but partition_policy = "terminate" would end the same sessions at the same moment'
            raise self.fail("takeover", problem, 'Use "manual", or partition_policy = "deny".')
        return chosen

    def table[T](self, name: str, kind: type[T], data: object) -> T:
        """Return one table, such as [timing], with every value checked against its range in `tables.py`."""
        if name == SHORTHAND and isinstance(data, str):
            remedy = "Write [timing] and its keys. `raftstore init --timing` and `raftstore config set` take a name."
            raise self.fail(name, "this file cannot name a timing", remedy)
        if not isinstance(data, Mapping):
            raise self.fail(name, "this must be a table", f"Write [{name}] on its own line.")
        specs = {f.name: f for f in fields(kind)}  # type: ignore[arg-type]  # every kind is a dataclass
        data = self.known(name, data, tuple(specs))
        for key, value in data.items():
            meta = specs[key].metadata
            default = specs[key].default
            if default == ():
                if not isinstance(value, list):
                    raise self.refuse(f"{name}.{key}", value, f'Write a list, such as ["{meta["example"]}"].')
            elif isinstance(default, bool):
                if type(value) is not bool:
                    raise self.refuse(f"{name}.{key}", value, "Write true or false, without quotes.")
            elif "choices" in meta:
                self.choice(data, key, meta["choices"], f"{name}.")
            elif "low" not in meta:
                self.text(f"{name}.{key}", value, empty=default == "")
            elif type(value) is not int or not meta["low"] <= value <= meta["high"]:
                remedy = f"Use a whole number from {meta['low']} to {meta['high']}.{_quotes_advice(value)}"
                raise self.refuse(f"{name}.{key}", value, remedy)
        return kind(**self.with_homes(name, data))

    def text(self, key: str, value: object, *, empty: bool = False) -> str:
        """Check that a value is a single-line string. `empty` allows the empty string."""
        if isinstance(value, str) and value.isprintable() and (value or empty):
            return value
        remedy = "Use a string in quotes, on one line" + ("." if empty else " and not empty.")
        raise self.refuse(key, value, remedy)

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

    # ---- [[node]]

    def nodes(self, tables: object, values: dict[str, Any]) -> tuple[NodeConfig, ...]:
        """Return all nodes. Check how many there are, and that no two have the same id, address or directory."""
        if not isinstance(tables, list) or not tables or not all(isinstance(t, Mapping) for t in tables):
            raise self.fail("node", "the file lists no nodes", "Add a [[node]] table with id and peer for each node.")
        if len(tables) > MEMBERS_MAX:
            raise self.fail("node", f"{len(tables)} nodes are too many", f"Use at most {MEMBERS_MAX}.")
        nodes = tuple(self.node(i, table, values) for i, table in enumerate(tables, 1))
        if all(node.role == LEARNER for node in nodes):
            raise self.fail("node", "no node has a vote", "Remove the role of 1, 3, 5 or 7 nodes.")
        self.check_unique(nodes)
        if not any(node.weight for node in nodes):
            remedy = "Give at least one node a positive weight."
            raise self.fail("node.weight", "it is 0 for every node, so no session could start anywhere", remedy)
        apis = {node.api.path for node in nodes}
        return tuple(self.with_worker_sockets(node, apis, values) for node in nodes)

    def with_worker_sockets(self, node: NodeConfig, apis: set[Path | None], values: dict[str, Any]) -> NodeConfig:
        """Return the node with the sockets that it opens besides its `api`. They never take the path of any `api`."""
        sockets = self.base_dir / values["socket_dir"]
        local_socket = sockets / "run" / f"{node.id}.sock"
        if node.api.path is None and local_socket not in apis:
            node = replace(node, local_socket=local_socket)
        if not values["worker_group"] or node.role == WITNESS:
            return node
        group_socket = sockets / "run-workers" / f"{node.id}.sock"
        if group_socket in apis:
            raise self.fail("worker_group", f"its socket {group_socket} is the api of a node", "Change that api.")
        return replace(node, group_socket=group_socket)

    def node(self, i: int, table: Mapping[str, Any], values: dict[str, Any]) -> NodeConfig:
        """Return what the i-th [[node]] table says. Defaults depend on `values`, which are the other tables."""
        node_id = table.get("id")
        if not isinstance(node_id, str) or not NODE_ID.match(node_id):
            raise self.refuse(f"node[{i}].id", node_id, "Use 1 to 32 of the characters a-z, 0-9 and '-'.")
        where = f"node {node_id}"
        table = self.known(where, table, _NODE_KEYS)
        for key, value in table.items():
            if key not in ("role", "weight"):
                self.text(f"{where}.{key}", value)
        table = self.with_homes(where, table)
        form = '"host:port" or "[IPv6]:port"'
        peer = self.parsed(f"{where}.peer", table.get("peer", ""), Address.parse, form)
        data_dir = self.base_dir / (table.get("data_dir") or Path(values["storage"].data_dir) / node_id)
        role = self.role(where, table, values["strategy"])
        audit = values["audit"].dir
        tls_dir = self.base_dir / values["tls"].dir
        node = NodeConfig(
            id=node_id,
            peer=peer,
            bind=self.parsed(f"{where}.bind", table["bind"], Address.parse, form) if "bind" in table else peer,
            api=self.parsed(
                f"{where}.api",
                table.get("api", f"unix:{Path(values['socket_dir'], 'run', node_id)}.sock"),
                lambda text: ApiEndpoint.parse(text, self.base_dir),
                '"unix:PATH" or "tcp:host:port"',
            ),
            data_dir=data_dir,
            audit_dir=self.base_dir / audit / node_id if audit else data_dir / "audit",
            cert=self.base_dir / table["cert"] if "cert" in table else tls_dir / f"{node_id}.pem",
            key=self.base_dir / table["key"] if "key" in table else tls_dir / f"{node_id}.key",
            weight=self.weight(f"{where}.weight", table, role),
            role=role,
            public_address=self.public_address(f"{where}.public_address", table.get("public_address")),
        )
        if "api_bind" not in table:
            return node
        return replace(node, api_bind=self.api_bind(f"{where}.api_bind", table["api_bind"], node, values["strategy"]))

    def api_bind(self, key: str, text: str, node: NodeConfig, strategy: str) -> Address:
        """Return where the API listens. Only an API with TLS may have a second address, which others may reach."""
        if node.api.kind != "tcp":
            problem = f"it needs an api with TLS on a TCP port, but api is {node.api}"
            raise self.fail(
                key, problem, 'Set api to "tcp:host:port", where commands reach the node, or remove this key.'
            )
        if text.count(":") > 1:
            text = text.removeprefix("tcp:")  # People copy the line of `api`.
        address = self.parsed(key, text, Address.parse, '"host:port" or "[IPv6]:port", such as "0.0.0.0:7500"')
        if strategy != "sticky" and _overlap(address, node.bind):
            problem = f"the node already listens for its peers at {node.bind}"
            raise self.fail(key, problem, "Give the API a port of its own.")
        return address

    def public_address(self, key: str, text: str | None) -> Address | None:
        """Return where clients reach a node. Nothing in the cluster connects there, so only this finds a mistake."""
        return None if text is None else self.typed(key, text, partial(read_public_address, is_stored=True))

    def typed[T](self, key: str, text: str, read: Callable[[str], T]) -> T:
        """Read a value with a function whose ValueError also says what to write."""
        try:
            return read(text)
        except ValueError as error:
            raise self._error(key, str(error)) from None

    def role(self, where: str, table: Mapping[str, object], strategy: str) -> str:
        """Return what a node does in a new cluster."""
        role = self.choice(table, "role", ROLES, f"{where}.")
        if strategy == "sticky" and role != VOTER:
            problem = f'it is "{role}", but with the strategy "sticky" each node decides alone'
            raise self.fail(f"{where}.role", problem, "Remove this key.")
        return role

    def weight(self, key: str, table: Mapping[str, object], role: str) -> int:
        """Return the weight of a node. A witness has none, because no session may start there."""
        value = table.get("weight", int(role != WITNESS))
        if type(value) is not int or not 0 <= value <= WEIGHT_MAX:
            raise self.refuse(key, value, f"Use a whole number from 0 to {WEIGHT_MAX}.{_quotes_advice(value)}")
        if value and role == WITNESS:
            raise self.fail(key, f"it is {value}, but a witness owns no sessions", "Remove this key.")
        return value

    def parsed[T](self, key: str, text: str, parse: Callable[[str], T], form: str) -> T:
        """Read an address. `form` describes the expected format."""
        try:
            return parse(text)
        except ValueError as error:
            problem = f"{text!r} cannot be used, because {error}" if text else _problem_with(None)
            raise self.fail(key, problem, f"Write {form}.") from None

    def check_unique(self, nodes: tuple[NodeConfig, ...]) -> None:
        """Check that no two nodes share an id, an address or a data directory.

        The ids of sessions contain the tag of a node, so tags must be unique too. About one in four billion pairs of
        node ids has the same tag.
        """
        seen: dict[tuple[str, str], str] = {}
        for node in nodes:
            tag = f"the tag {node_tag(node.id)}"
            places = [("peer", str(node.peer)), ("api", str(node.api)), ("data_dir", str(node.data_dir))]
            if node.public_address is not None:
                places.append(("public_address", str(node.public_address)))
            for key, value in [("id", node.id), ("id", tag), *places]:
                if (key, value) in seen:
                    problem = f"node {seen[key, value]} already has {value}"
                    remedy = "Give each node its own."
                    if key in BIND_KEYS and value.startswith(_WILDCARDS):
                        remedy = f"Write where others reach the node. To listen on all addresses, set {BIND_KEYS[key]}."
                    raise self.fail(f"node {node.id}.{key}", problem, remedy)
                seen[key, value] = node.id


def _overlap(one: Address, other: Address) -> bool:
    """Return whether one machine certainly cannot listen on both. A socket on "::" accepts IPv4 too."""
    if one.port != other.port:
        return False
    hosts = {one.host, other.host}
    both_ipv4 = all(address.ip is not None and address.ip.version == 4 for address in (one, other))
    return len(hosts) == 1 or "::" in hosts or ("0.0.0.0" in hosts and both_ipv4)


def _with_fitting_heartbeat(timing: TimingTable) -> TimingTable:
    """Shorten the default heartbeat if three of them do not fit into the election timeout that the file has chosen."""
    fitting_ms = min(timing.heartbeat_interval_ms, timing.election_timeout_min_ms // 3)
    return replace(timing, heartbeat_interval_ms=fitting_ms)


def _spelling_advice(name: str, keys: tuple[str, ...]) -> str:
    near = difflib.get_close_matches(name.lower(), keys, n=1)
    return f"Did you mean {near[0]!r}?" if near else f"Remove it. The known keys are {', '.join(keys)}."


def _quotes_advice(number: object) -> str:
    return " Write it without quotes." if isinstance(number, str) and number.isdecimal() else ""


def _problem_with(value: object) -> str:
    """Say that a key is missing (None) or has a value that is not allowed."""
    if value is None:
        return "this key is missing"
    shown = beginning_of(repr(value), SHOWN_VALUE_CHARS_MAX)
    invisible = [each for each in value if not (each.isascii() or each.isprintable())] if isinstance(value, str) else []
    why = f", because it contains the invisible character {character_name(invisible[0])}" if invisible else ""
    return f"the value {shown} is not allowed{why}"
