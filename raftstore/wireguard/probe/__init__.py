"""Proves with real packets that a gateway works, as a WireGuard client in one UDP socket, without a device or root.

`protocol.py` is the initiator's side of WireGuard, and `packets.py` builds and reads what travels in the tunnel. Both
work without sockets, clocks and threads. `raftstore wireguard probe` needs no more.

The other modules let gateways probe each other. `mutual.py` puts them together:

| module | what it does |
|---|---|
| `attempt.py`, `tap.py` | send the packets of one attempt, and hear what comes back |
| `control.py` | sends the plain datagram that accompanies a forwarded one |
| `prober.py`, `streaks.py` | repeat the attempts, and count their failures |
| `notice.py` | tells the other gateways the results |
| `blame.py` | decides whose fault a failed probe is |
| `judging.py` | keeps this gateway's faults and disputes until their step passes |
| `messages.py` | describes them to the operator |

`kernel/probe_peer.py` is the side that is probed.
"""
