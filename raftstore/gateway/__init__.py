"""Gateways: whose packets pass, when, and why nowhere else.

There are two kinds. `Gateway` serves the clients of the shared table with a data path that a subclass fills in. `Hook`
serves the clients that arrive at any VPN, by calling a program. docs/architecture.md says which one to build on.

Both kinds consist of these parts, which `common.py` puts together:

| file | job |
|---|---|
| `deadline.py` | The gate's deadline. **Read here why a gate may move.** `departures.py` does its counting. |
| `lifecycle.py` | The order of stopping: the gate shuts before the node says goodbye. |
| `report.py` | Tells the other nodes whether this gateway is healthy, and whether it has a gate. |
| `sessions.py` | Reads, locks, resumes, fetches and passes on single sessions. |
| `node_view.py` | What a gateway asks its node beyond the public methods, such as the leases. |
| `loops.py` | Work that is repeated, and its last errors. |

`Gateway` adds these, which `parts.py` puts together:

| file | job |
|---|---|
| `api.py` | The public class. It holds no logic. |
| `decision.py` | What to do next for one client, as a function of typed values. |
| `reconciler.py` | Gathers these values and takes the steps. **Read here why no two gateways serve one client.** |
| `agenda.py` | Which clients the reconciler looks at in each round. |
| `repairs.py` | Runs one repair at a time for each client, and only so many in one turn of the event loop. |
| `guard.py` | Finds the clients that must leave before the deadline may move. |
| `installed.py` | Which clients are in the data path. Only this file calls `carry`, `release` and `endpoints`. |
| `client_table.py` | The clients in the shared table, and from when on each may be served here. |
| `cluster_view.py` | The cluster time, and which gateways could take clients. |
| `user_space.py` | The gate of a data path that asks before each packet. **Read here what it cannot stop.** |
| `health.py` | Whether this gateway can serve clients. |
| `mode.py` | Which gateways a client's packets reach. It names the files of the modes. |

`Hook` adds `hook.py`, which has its own argument for "never two", and `hook_program.py`, which runs the program.
"""

from raftstore.gateway.api import Gateway
from raftstore.gateway.sessions import take_up
from raftstore.gateway.user_space import UserSpaceGate
from raftstore.gateway_names import ASLEEP, NOWHERE

__all__ = ["ASLEEP", "NOWHERE", "Gateway", "UserSpaceGate", "take_up"]
