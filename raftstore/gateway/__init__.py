"""Gateways decide which clients' packets pass on this machine, and ensure that they pass nowhere else.

There are two kinds. `Gateway` serves the clients of the shared table with a data path that a subclass implements.
`Hook`, in `raftstore/hook/`, serves the clients that arrive at any VPN, by calling a program.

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

**Extension points.** This package is independent of any particular VPN, except that the timeouts in `evidence.py` are
based on WireGuard's timers. It never handles IP addresses. `raftstore/hook/` builds on it, and attaches the gate to a
VPN's devices.

- **For a VPN whose clients try the next gateway on their own:** a hook program, like `examples/openvpn/hook`. The
  library does not change.
- **For a VPN whose clients are known in advance:** a subclass of `Gateway` in a package next to `raftstore/wireguard/`.
  `examples/gateway.py` is the smallest one. `raftstore/cli/run.py` chooses the class.
- **For another way for clients to reach the machines:** a subclass of `Mode` with its rules, and one of `SharedSide` in
  `raftstore/wireguard/modes/sides.py` with what they need of WireGuard.
- **For another way for the inner network to reach a client, such as a cloud's route in place of proxy ARP:** a class
  next to `ClientAddresses` in `raftstore/wireguard/kernel/client_addresses.py`. `KernelPath` calls `claim` when a
  client arrives, and `release` when it leaves.
- **For a reason to hand all clients over:** `problem()` of your subclass. It must not block, so it returns what a
  background task has found. `WireguardGateway` has a list instead, `_checks`.

Besides the rules in docs/embed/gateway.md, each of these must follow two more:

- A client's packets must reach the gateway that owns its session. If they do not reach all gateways, a mode has to
  bring the session to where they arrive.
- The gate stops packets on this machine, but not a request that is in flight to a cloud. Such a request may take effect
  after the lease has ended, so the owner has to repeat it, as `Floating` does.

A data path in the library also derives from `DataPath` in `data_path.py`, which declares everything that the engine
needs from it, such as its faults and its traffic. It gets background loops and the installed clients from `engine_of`.
`Gateway` itself gets no new member for that, because each name there could collide with users' subclasses.
"""

from raftstore.gateway.api import Gateway
from raftstore.gateway.user_space import UserSpaceGate
from raftstore.node.gateway_api import take_up

__all__ = ["Gateway", "UserSpaceGate", "take_up"]
