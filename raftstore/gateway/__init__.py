"""Gateways: whose packets pass, when, and why nowhere else.

There are two kinds. `Gateway` serves the clients of the shared table with a data path that a subclass fills in. `Hook`
serves the clients that arrive at any VPN, by calling a program. docs/architecture.md says which one to build on.

Both reach their node only through `raftstore/store/gateway_api.py`, and consist of these parts:

| file | job |
|---|---|
| `deadline.py` | The gate's deadline. **Read here why a gate may move.** |
| `lifecycle.py` | The order of stopping: the gate shuts before the node says goodbye. |
| `health.py` | Whether this gateway can serve clients, which it tells the other nodes. |
| `checks.py` | The one shape of a health check, and of the faults that it finds. |
| `evidence.py` | What real clients show of it: they are heard, or they are silent. |
| `sessions.py` | Reads, locks and passes on single sessions. |
| `loops.py` | Work that is repeated, and its last errors. |

`Gateway` adds these:

| file | job |
|---|---|
| `api.py` | The public class. It holds no logic. |
| `data_path.py` | All that the engine asks of a data path. |
| `engine.py` | Puts the parts together, and finds the clients that must leave before the deadline may move. |
| `traffic.py` | What a data path measures of the answers that its clients get. |
| `decision.py` | What to do next for one client, as a function of typed values. |
| `reconciler.py` | Gathers these values and takes the steps. **Read here why no two gateways serve one client.** |
| `client_table.py` | The clients in the shared table, and from when on each may be served here. |
| `installed.py` | Which clients are in the data path. Only this file calls `carry`, `release` and `endpoints`. |
| `standby.py` | The clients of a warm standby, behind its shut gate. **Read here why they do not pass.** |
| `user_space.py` | The gate of a data path that asks before each packet. **Read here what it cannot stop.** |
| `modes/` | Which gateways a client's packets reach. A mode can only wish. |

`Hook` adds `hook.py`, which has its own argument for "never two", and `hook_program.py`, which runs the program.
"""

from raftstore.gateway.api import Gateway
from raftstore.gateway.user_space import UserSpaceGate
from raftstore.gateway_names import ASLEEP, NOWHERE
from raftstore.store.gateway_api import take_up

__all__ = ["ASLEEP", "NOWHERE", "Gateway", "UserSpaceGate", "take_up"]
