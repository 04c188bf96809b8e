"""Asks the cluster whether a bundle's `server.key` is stale, because the date of a bundle does not show that."""

import asyncio

from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.wireguard.server_key import rotated_key
from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.clients.keys import public_key
from raftstore.wireguard.shared_settings import ExpectedKeys


def is_unexpected(private_key: str, cluster: Cluster) -> bool:
    """Return whether the cluster expects only keys other than this one. Returns False if it is unreachable."""
    try:
        table = asyncio.run(_read_table(cluster))
    except RaftstoreError, OSError:
        return False
    clients = (entry for name, entry in table.entries.items() if name.startswith(CLIENTS))
    expected = set(ExpectedKeys().count(clients))
    if rotated := rotated_key(table):
        expected.add(rotated)
    return bool(expected) and public_key(private_key) not in expected


async def _read_table(cluster: Cluster) -> Table:
    async with cluster.connect() as client:
        return await client.read_table()
