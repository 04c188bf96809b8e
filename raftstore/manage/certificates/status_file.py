"""Reads the output of `raftstore status --output json`, for a machine that has the CA's key but reaches no node."""

import json
from pathlib import Path
from typing import IO, cast

from raftstore.config import ClusterConfig
from raftstore.errors import ConfigError
from raftstore.manage.views import NOT_IN_FILE, Unanswered, View, Views
from raftstore.status import Status
from raftstore.system.text_files import read_named, refuse_undecodable

STATUS_BYTES_MAX = 16 * 1024 * 1024  # A node's status has a few kilobytes.


def read_views(config: ClusterConfig, file: Path | IO[bytes]) -> Views:
    """Return what `Cluster.ask_all` would. Raises ConfigError if the file lacks a field that a rotation needs."""
    source, text = read_named(file, STATUS_BYTES_MAX)
    refuse_undecodable(text, source)
    try:
        found = {entry["node"]: _view_of(entry) for entry in json.loads(text)["nodes"]}
    except ValueError, KeyError, TypeError, RecursionError:
        raise ConfigError(f"{source} is not the output of `raftstore status --output json`.") from None
    views = {node_id: found.pop(node_id, Unanswered(f"{source} does not list it")) for node_id in config.node_ids}
    return views | dict.fromkeys(found, Unanswered(NOT_IN_FILE))


def _view_of(entry: object) -> View:
    match entry:
        case {"unanswered": str(reason)}:
            return Unanswered(reason)
        case {"quorum": bool(), "authority": str() | None, "authorities": list() | None, "peers": list(peers)}:
            if all(isinstance(peer["node"], str) and "connected" in peer for peer in peers):
                return cast(Status, entry)
    raise ValueError("the entry is not a node's status")
