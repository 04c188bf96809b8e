"""Gateways decide which clients' packets pass on this machine, and ensure that they pass nowhere else.

There are two kinds. `Gateway` serves the clients of the shared table with a data path that a subclass implements.
`Hook`, in `raftstore/hook/`, serves the clients that arrive at any VPN, by calling a program.
docs/internals/recipes.md says which one to build on.

Both reach their node only through `raftstore/node/gateway_api.py`, and share these parts:

| file | job |
|---|---|
| `deadline.py` | The gate's deadline. **Explains why it is safe to advance.** |
| `lifecycle.py` | The shutdown order: the gate closes before the node leaves the cluster. |
| `health.py` | Whether this gateway can serve clients, as reported to the other nodes. |
| `checks.py` | The common health check type, and the faults that it finds. |
| `evidence.py` | Health evidence from real clients: whether they are heard or silent. |
| `sessions.py` | Reads, locks and hands off individual sessions. |
| `loops.py` | Periodic tasks and their last errors. |

`Gateway` adds these:

| file | job |
|---|---|
| `api.py` | The public class. It contains no logic. |
| `data_path.py` | The interface between the engine and a data path. |
| `engine.py` | Wires the parts together, and finds the clients to remove before the deadline can advance. |
| `traffic.py` | A data path's measurements of whether clients get replies. |
| `decision.py` | What to do next for one client, as a function of typed values. |
| `reconciler.py` | Collects those values and acts. **Explains why two gateways never serve one client.** |
| `client_table.py` | The clients in the shared table, and when each may first be served here. |
| `installed.py` | Which clients are in the data path. Only this file calls `carry`, `release` and `endpoints`. |
| `standby.py` | The clients of a warm standby, behind its closed gate. **Explains why their packets cannot pass.** |
| `user_space.py` | The gate of a data path that checks before each packet. **Explains what it cannot block.** |
| `modes/` | Which gateways a client's packets reach. A mode can only make requests. |
"""

from raftstore.gateway.api import Gateway
from raftstore.gateway.user_space import UserSpaceGate
from raftstore.node.gateway_api import take_up

__all__ = ["Gateway", "UserSpaceGate", "take_up"]
