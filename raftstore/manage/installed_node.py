"""Finds the Unix socket of a node that `raftstore install` has put on this machine.

A socket's path is usually relative to cluster.conf. The service reads its own copy of that file, so the operator's copy
names a path at which nothing listens.
"""

import os
from contextlib import suppress
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.errors import RaftstoreError

SYSTEM_CONFIG = Path("/etc/raftstore/cluster.conf")


def api_socket(config: ClusterConfig, node: NodeConfig) -> Path | None:
    """Return the Unix socket of a node's API, or None if it uses a TCP port.

    That is the path in `config`, unless nothing is there and the same node is installed. It is the same if its id, its
    address and its CA are, and `config` names no other data for it. Do not keep the result, because the node may be
    installed while a command waits for it.
    """
    path = node.api.path
    if path is None or os.path.lexists(path):
        return path
    with suppress(RaftstoreError, OSError):  # Nothing is installed, or this user may not read it.
        installed = ClusterConfig.load(SYSTEM_CONFIG)
        twin = installed.node(node.id)
        if twin.api.path not in (None, path) and _may_be_same(node, twin) and _share_a_ca(config, installed):
            return twin.api.path
    return path


def _may_be_same(node: NodeConfig, twin: NodeConfig) -> bool:
    """A copy in which the node has run, or was restored, has a node of its own."""
    from raftstore.storage import identity  # Commands rarely need the storage.

    has_other_data = twin.data_dir != node.data_dir and (node.data_dir / identity.FILE_NAME).exists()
    return twin.peer == node.peer and not has_other_data


def _share_a_ca(one: ClusterConfig, other: ClusterConfig) -> bool:
    """Return whether both trust a common CA. During a rotation, either may trust a second one."""
    from raftstore.transport.pem import certificates_in  # Commands on a Unix socket rarely need this large import.

    return not set(certificates_in(one.ca_path)).isdisjoint(certificates_in(other.ca_path))
