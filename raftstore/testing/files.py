"""Writes the files of a cluster on this machine, and finds a directory and free ports for it."""

import contextlib
import json
import os
import socket
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from raftstore.config import ClusterConfig
from raftstore.config.timings import SHORTHAND, timing_named
from raftstore.errors import TransportError
from raftstore.system.socket_paths import UNIX_PATH_BYTES_MAX
from raftstore.transport.certs import create_ca, issue_node

CONFIG_NAME = "cluster.conf"
SMALL_DISK = {"disk_free_min_bytes": 16 << 20, "wal_segment_bytes": 8 << 20}  # temporary directories are often small
SOCKET_ROOM = 60  # the bytes that a socket's path needs after the temporary directory

Nodes = int | Sequence[str] | Mapping[str, Mapping[str, Any]]


def default_ids(size: int) -> list[str]:
    """Return the ids "vpn-1", "vpn-2" and so on."""
    return [f"vpn-{number}" for number in range(1, size + 1)]


def loopback_nodes(node_ids: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the [[node]] tables of nodes that all run on this machine, each on a free port."""
    ports = free_ports(len(node_ids))
    return {node_id: {"peer": f"127.0.0.1:{port}"} for node_id, port in zip(node_ids, ports, strict=True)}


def node_tables(nodes: Nodes) -> dict[str, dict[str, Any]]:
    """Return the [[node]] tables of a number of nodes, of ids, or of tables that may lack `peer`."""
    if not isinstance(nodes, Mapping):
        return loopback_nodes(default_ids(nodes) if isinstance(nodes, int) else list(nodes))
    peers = loopback_nodes([node_id for node_id, table in nodes.items() if "peer" not in table])
    return {node_id: {**peers.get(node_id, {}), **table} for node_id, table in nodes.items()}


def write_cluster(directory: Path, nodes: Mapping[str, Mapping[str, Any]], **settings: Any) -> ClusterConfig:
    """Write cluster.conf and all certificates of a new cluster into `directory`, and return the configuration.

    `nodes` has the other keys of the [[node]] table for each id. `settings` are all other keys of cluster.conf.
    `timing` may also be the name of a timing.
    """
    config = write_config(directory / CONFIG_NAME, nodes, **settings)
    ca = create_ca(config.cluster)
    ca.write(directory / "ca.pem", directory / "ca.key")
    for node in config.nodes:
        issue_node(ca, config.cluster, node.id, [node.peer.host]).write(node.cert, node.key)
    return config


def write_config(path: Path, nodes: Mapping[str, Mapping[str, Any]], **settings: Any) -> ClusterConfig:
    """Like `write_cluster`, but without certificates. `path` is the file to write."""
    given = {"cluster": "local", **settings, "storage": {**SMALL_DISK, **settings.get("storage", {})}}
    if isinstance(name := given.get(SHORTHAND), str):
        given[SHORTHAND] = dict(timing_named(name).keys)
    tables: list[tuple[str, Mapping[str, Any]]] = [
        ("", {key: value for key, value in given.items() if not isinstance(value, Mapping)})
    ]
    tables += [(f"[{key}]", value) for key, value in given.items() if isinstance(value, Mapping)]
    tables += [("[[node]]", {"id": node_id, **keys}) for node_id, keys in nodes.items()]
    path.write_text("\n".join(f"{heading}\n{_lines(table)}" for heading, table in tables))
    return ClusterConfig.load(path)


def _lines(table: Mapping[str, Any]) -> str:
    """Write the keys of one table. TOML and JSON write strings and integers in the same way."""
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items())


def temporary_directory() -> Path:
    """Create a private directory and return its path. The caller must remove it.

    A socket path is limited to about 100 bytes. So if the default temporary directory has a long path, this falls back
    to /tmp and then to the working directory.
    """
    for parent in (None, "/tmp", os.getcwd()):
        with contextlib.suppress(OSError):
            path = Path(tempfile.mkdtemp(prefix="raftstore-", dir=parent))
            if len(str(path)) + SOCKET_ROOM <= UNIX_PATH_BYTES_MAX or parent == os.getcwd():
                return path
            path.rmdir()
    raise TransportError("Cannot create a temporary directory. Set TMPDIR to a writable directory.")


def free_ports(count: int) -> list[int]:
    """Return free ports of 127.0.0.1.

    For about a minute, the kernel will not assign any of them as an ephemeral port.
    """
    return [_reserved_port() for _ in range(count)]


def _reserved_port() -> int:
    """Return a port on which a connection has just been closed.

    For about a minute the kernel gives such a port only to a server that asks for it by number, as our nodes do.
    """
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()  # the side that closes first keeps the port reserved
        port: int = server.getsockname()[1]
        return port
