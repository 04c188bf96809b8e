"""A running node: the core with its threads, its disk, its connections, and the methods that an application calls.

An application calls `Node` in `node.py`, or `BlockingNode` in `blocking.py` if it uses threads instead of an event
loop. `runtime.py` starts and stops the parts below, and `environment.py` creates what the simulator replaces. Gateways
use `gateway_api.py`, and `raftstore run` uses `service_api.py`. `status.py` and `settled_check.py` have the health checks,
and `health_port.py` serves them.

Each part imports only those below it, even for its annotations:

| part | job |
|---|---|
| `host/` | handles. `session_host.py` offers them as `SessionHost`, and `workers/` to other processes. |
| `moves/` | how sessions move |
| `serving/` | who serves them |
| `intake/` | how requests get in |
| `disk/` | the log and the snapshots. It needs none of the other parts. |

Unless it has the process to itself, the node runs its own event loop in a dedicated thread. An operation such as
`reattach` reaches that loop as follows:

1. `raftstore/session_ops.py` defines the method, which `Node` inherits. It calls `Node._do`.
2. `Requests` in `raftstore/core/proposals.py` validates the arguments.
3. `intake/bridge.py` carries the request to the node's thread, and the result back.
4. `intake/admission.py` refuses what this node cannot accept, and passes the rest to the core (`raftstore/core`).
"""
