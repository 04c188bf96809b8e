"""The store: a Raft cluster that replicates who owns each session. It knows no VPN, no device and no packet.

Programs use it through `raftstore.Node`, and gateways through `gateway_api.py`. Its parts, from the top down:

| part | job |
|---|---|
| `admin/` | The HTTP API of a node, with its health checks and metrics. |
| `node/` | A running node: its threads, and what takes several operations, such as a drain or a takeover. |
| `core/` | What a node decides: leases, proposals, what it owns. It has no sockets, threads and files. |
| `audit/` | The audit trail: its files, and their hash chain. |
| `raft/` | Elections, replication, reads and snapshots. Only this imports PySyncObj. |
| `transport/`, `storage/` | Connections with their certificates; log, votes and snapshots on disk. |
| `ownership/` | The state machine: states, transitions and audit events. |

`codec.py` has the bytes of messages, and `formats.py` the versions of what is stored. `founding.py` begins a cluster
with a state, and `converted.py` is what a node knows if that state was of data format 1. `table_limits.py` bounds a
change of the shared table, and `frozen_map.py` holds its entries.
"""
