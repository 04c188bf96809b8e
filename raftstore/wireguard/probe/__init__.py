"""Tests a gateway with real packets, acting as a WireGuard client on one UDP socket, without a device or root.

`protocol.py` is the initiator's side of WireGuard, and `packets.py` builds and parses the packets inside the tunnel.
Neither uses sockets, clocks or threads. They are all that `raftstore wireguard probe` needs.

The other modules let gateways probe each other. `mutual.py` ties them together:

| module | what it does |
|---|---|
| `attempt.py`, `tap.py` | send the packets of one attempt, and capture the replies |
| `control.py` | sends the plain datagram that accompanies a forwarded one |
| `prober.py`, `streaks.py` | repeat the attempts, and count their failures |
| `notice.py` | reports the results to the other gateways |
| `blame.py` | decides whose fault a failed probe is |
| `judging.py` | keeps this gateway's faults and disputes until their step passes |
| `messages.py` | describes them to the operator |

`kernel/probe_peer.py` is the side that is probed.
"""
