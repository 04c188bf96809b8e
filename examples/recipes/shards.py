"""Each session id belongs to one of several independent clusters.

A server has one host for each cluster.
"""

import hashlib
from collections.abc import Sequence

from raftstore import Host


def host_for(session_id: str, hosts: Sequence[Host]) -> Host:
    """Every server must list the clusters in the same order."""
    # Python's own hash() differs between processes.
    digest = hashlib.sha256(session_id.encode()).digest()
    return hosts[int.from_bytes(digest) % len(hosts)]
