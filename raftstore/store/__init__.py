"""The store: a Raft cluster that replicates who owns each session.

It touches no device and forwards no packet, but it does know about gateways. It replicates their reports, refuses to
take clients from one without a gate, and places the leader with regard to the virtual IP (`core/leadership.py`).

Programs use it through `raftstore.Node` and `raftstore.SessionHost`, and gateways through `node/gateway_api.py`. Its
parts, from the top down:

| part | job |
|---|---|
| `admin/` | The HTTP API of a node, with its health checks and metrics. |
| `node/` | A running node: its threads, hosts and workers, and procedures such as a drain or a takeover. |
| `core/` | The node's logic: leases, proposals and owned sessions. It uses no sockets, threads or files. |
| `audit/` | The audit trail: its files, and their hash chain. |
| `raft/` | Elections, replication, reads and snapshots. Only this package imports PySyncObj. |
| `transport/`, `storage/` | Connections with their certificates; log, votes and snapshots on disk. |
| `ownership/` | The state machine: states, transitions and audit events. |

`codec.py` defines the wire format, and `formats.py` the storage format versions. `founding.py` bootstraps a cluster
from an existing state, and `converted.py` covers states converted from data format 1. `table_limits.py` limits the size
of a change to the shared table, and `frozen_map.py` holds the table's entries. `event_kinds.py` names the events that
a node reports to operators.
"""
