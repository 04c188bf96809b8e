"""Validates the [[node]] tables of a `cluster.conf`, fills in their defaults, and makes their paths absolute."""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from raftstore.config.addresses import Address, ApiEndpoint
from raftstore.config.keys import NODE_KEYS, KeyReader, quotes_advice
from raftstore.config.pasted_addresses import read_public_address
from raftstore.config.tables import WEIGHT_MAX
from raftstore.errors import ConfigError
from raftstore.members import LEARNER, MEMBERS_MAX, ROLES, VOTER, WITNESS

NODE_ID = re.compile(r"[a-z0-9-]{1,32}\Z")
BIND_KEYS = {"peer": "bind", "api": "api_bind"}  # where others call a node, and where it listens for them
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


def read_nodes(reader: KeyReader, tables: object, values: dict[str, Any]) -> tuple[NodeConfig, ...]:
    """Return all nodes. Check how many there are, and that no two have the same id, address or directory."""
    if not isinstance(tables, list) or not tables or not all(isinstance(t, Mapping) for t in tables):
        raise reader.fail("node", "the file lists no nodes", "Add a [[node]] table with id and peer for each node.")
    if len(tables) > MEMBERS_MAX:
        raise reader.fail("node", f"{len(tables)} nodes are too many", f"Use at most {MEMBERS_MAX}.")
    nodes = tuple(_read_node(reader, i, table, values) for i, table in enumerate(tables, 1))
    if all(node.role == LEARNER for node in nodes):
        raise reader.fail("node", "no node has a vote", "Remove the role of 1, 3, 5 or 7 nodes.")
    _check_unique(reader, nodes)
    if not any(node.weight for node in nodes):
        remedy = "Give at least one node a positive weight."
        raise reader.fail("node.weight", "it is 0 for every node, so no session could start anywhere", remedy)
    apis = {node.api.path for node in nodes}
    return tuple(_with_worker_sockets(reader, node, apis, values) for node in nodes)


def _with_worker_sockets(
    reader: KeyReader, node: NodeConfig, apis: set[Path | None], values: dict[str, Any]
) -> NodeConfig:
    """Return the node with the sockets that it opens besides its `api`. They never take the path of any `api`."""
    sockets = reader.base_dir / values["socket_dir"]
    local_socket = sockets / "run" / f"{node.id}.sock"
    if node.api.path is None and local_socket not in apis:
        node = replace(node, local_socket=local_socket)
    if not values["worker_group"] or node.role == WITNESS:
        return node
    group_socket = sockets / "run-workers" / f"{node.id}.sock"
    if group_socket in apis:
        raise reader.fail("worker_group", f"its socket {group_socket} is the api of a node", "Change that api.")
    return replace(node, group_socket=group_socket)


def _read_node(reader: KeyReader, i: int, table: Mapping[str, Any], values: dict[str, Any]) -> NodeConfig:
    """Return what the i-th [[node]] table says. Defaults depend on `values`, which are the other tables."""
    node_id = table.get("id")
    if not isinstance(node_id, str) or not NODE_ID.match(node_id):
        raise reader.refuse(f"node[{i}].id", node_id, "Use 1 to 32 of the characters a-z, 0-9 and '-'.")
    where = f"node {node_id}"
    table = reader.known(where, table, NODE_KEYS)
    for key, value in table.items():
        if key not in ("role", "weight"):
            reader.text(f"{where}.{key}", value)
    table = reader.with_homes(where, table)
    form = '"host:port" or "[IPv6]:port"'
    peer = reader.parsed(f"{where}.peer", table.get("peer", ""), Address.parse, form)
    data_dir = reader.base_dir / (table.get("data_dir") or Path(values["storage"].data_dir) / node_id)
    role = _role(reader, where, table, values["strategy"])
    audit = values["audit"].dir
    tls_dir = reader.base_dir / values["tls"].dir
    node = NodeConfig(
        id=node_id,
        peer=peer,
        bind=reader.parsed(f"{where}.bind", table["bind"], Address.parse, form) if "bind" in table else peer,
        api=reader.parsed(
            f"{where}.api",
            table.get("api", f"unix:{Path(values['socket_dir'], 'run', node_id)}.sock"),
            lambda text: ApiEndpoint.parse(text, reader.base_dir),
            '"unix:PATH" or "tcp:host:port"',
        ),
        data_dir=data_dir,
        audit_dir=reader.base_dir / audit / node_id if audit else data_dir / "audit",
        cert=reader.base_dir / table["cert"] if "cert" in table else tls_dir / f"{node_id}.pem",
        key=reader.base_dir / table["key"] if "key" in table else tls_dir / f"{node_id}.key",
        weight=_weight(reader, f"{where}.weight", table, role),
        role=role,
        public_address=_public_address(reader, f"{where}.public_address", table.get("public_address")),
    )
    if "api_bind" not in table:
        return node
    return replace(node, api_bind=_api_bind(reader, f"{where}.api_bind", table["api_bind"], node, values["strategy"]))


def _api_bind(reader: KeyReader, key: str, text: str, node: NodeConfig, strategy: str) -> Address:
    """Return where the API listens. Only an API with TLS may have a second address, which others may reach."""
    if node.api.kind != "tcp":
        problem = f"it needs an api with TLS on a TCP port, but api is {node.api}"
        raise reader.fail(
            key, problem, 'Set api to "tcp:host:port", where commands reach the node, or remove this key.'
        )
    if text.count(":") > 1:
        text = text.removeprefix("tcp:")  # People copy the line of `api`.
    address = reader.parsed(key, text, Address.parse, '"host:port" or "[IPv6]:port", such as "0.0.0.0:7500"')
    if strategy != "sticky" and _overlap(address, node.bind):
        problem = f"the node already listens for its peers at {node.bind}"
        raise reader.fail(key, problem, "Give the API a port of its own.")
    return address


def _public_address(reader: KeyReader, key: str, text: str | None) -> Address | None:
    """Return where clients reach a node. Nothing in the cluster connects there, so only this finds a mistake."""
    return None if text is None else reader.typed(key, text, partial(read_public_address, is_stored=True))


def _role(reader: KeyReader, where: str, table: Mapping[str, object], strategy: str) -> str:
    """Return what a node does in a new cluster."""
    role = reader.choice(table, "role", ROLES, f"{where}.")
    if strategy == "sticky" and role != VOTER:
        problem = f'it is "{role}", but with the strategy "sticky" each node decides alone'
        raise reader.fail(f"{where}.role", problem, "Remove this key.")
    return role


def _weight(reader: KeyReader, key: str, table: Mapping[str, object], role: str) -> int:
    """Return the weight of a node. A witness has none, because no session may start there."""
    value = table.get("weight", int(role != WITNESS))
    if type(value) is not int or not 0 <= value <= WEIGHT_MAX:
        raise reader.refuse(key, value, f"Use a whole number from 0 to {WEIGHT_MAX}.{quotes_advice(value)}")
    if value and role == WITNESS:
        raise reader.fail(key, f"it is {value}, but a witness owns no sessions", "Remove this key.")
    return value


def _check_unique(reader: KeyReader, nodes: tuple[NodeConfig, ...]) -> None:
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
                raise reader.fail(f"node {node.id}.{key}", problem, remedy)
            seen[key, value] = node.id


def _overlap(one: Address, other: Address) -> bool:
    """Return whether one machine certainly cannot listen on both. A socket on "::" accepts IPv4 too."""
    if one.port != other.port:
        return False
    hosts = {one.host, other.host}
    both_ipv4 = all(address.ip is not None and address.ip.version == 4 for address in (one, other))
    return len(hosts) == 1 or "::" in hosts or ("0.0.0.0" in hosts and both_ipv4)
