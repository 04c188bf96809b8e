"""Reads `cluster.conf`, the file from which a cluster is bootstrapped and each node takes its own settings.

`ClusterConfig.load` returns its content as immutable values, with defaults filled in and paths made absolute. A
file that cannot work is refused with one line that names the file, the line, the key, the problem and what to do. The
check reads that file and no other. It opens no socket, no certificate and no data directory, so any user can run it.

Start reading at `tables.py`, which has the keys, and at `reading.py`, which checks them.

`pasted_addresses.py` and `typed_values.py` read what people type into commands and pass to procedures.
"""

from raftstore.config.addresses import Address, ApiEndpoint
from raftstore.config.cluster import ClusterConfig
from raftstore.config.nodes import NODE_ID, NodeConfig, node_tag
from raftstore.config.reading import CLUSTER_NAME
from raftstore.config.tables import GATEWAY_LEASE_MS, GATEWAY_TIMING, STRATEGIES, WEIGHT_MAX, WireguardTable

__all__ = [
    "CLUSTER_NAME",
    "GATEWAY_LEASE_MS",
    "GATEWAY_TIMING",
    "NODE_ID",
    "STRATEGIES",
    "WEIGHT_MAX",
    "Address",
    "ApiEndpoint",
    "ClusterConfig",
    "NodeConfig",
    "WireguardTable",
    "node_tag",
]
