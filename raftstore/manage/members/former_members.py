"""Tells a removed node from one that never existed, so that a repeated command succeeds and a typo does not."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from raftstore.client import Client
from raftstore.config import ClusterConfig
from raftstore.errors import TransportError
from raftstore.manage.cluster import Cluster
from raftstore.members import ClusterMap

EVENTS_SEARCHED_MAX = 16_384  # the newest audit events in which a command looks for a node that is no member


async def was_removed(cluster: Cluster, client: Client, now: ClusterMap, node_id: str) -> bool:
    """Return whether the node is no member in the map `now`, and there is a sign that it was one.

    The map keeps no former members. So this looks at the files here, and then at the newest events of the audit trail.
    """
    if now.member(node_id) is not None:
        return False
    if node_id in cluster.config.node_ids or _has_certificate(cluster.config, node_id):
        return True
    after = max(0, (await client.status())["event_seq"] - EVENTS_SEARCHED_MAX)
    return any([_is_removal(event, node_id) async for event in client.events(after, follow=False)])


def _has_certificate(config: ClusterConfig, node_id: str) -> bool:
    """Whether the certificate of such a node is here. It stays when the node is removed."""
    cert = config.tls_dir / f"{node_id}.pem"
    if not os.path.exists(cert):
        return False
    from raftstore.store.transport.tls import TlsFiles, check_files  # This needs a large library.

    try:
        check_files(TlsFiles(config.ca_path, cert, cert.with_suffix(".key")), config.cluster, node_id)
    except TransportError:
        return False
    return True


def _is_removal(event: Mapping[str, Any], node_id: str) -> bool:
    if event["event"] != "MapChanged":
        return False
    changes = event["detail"].partition(": ")[2]  # as `members.difference` writes them
    return f"{node_id} is removed" in changes.split(", ")
