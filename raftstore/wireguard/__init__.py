"""WireGuard gateways. Start with `gateway.py`, the `Gateway` that `raftstore run` starts.

`clients/` defines what a client is, and `kernel/` configures the machine for it. `modes/` has the mode-specific parts.
`server_files/` reads and writes the configuration files of plain servers. `probe/` tests a gateway with real packets.

| files | job |
|---|---|
| `entry_guard.py`, `access_watch.py`, `expirer.py` | Checks the clients' entries, their access and their expiry. |
| `warm_clients.py` | Prepares the clients of other gateways for a takeover. |
| `dialer.py`, `resolver.py`, `handshake_loop.py` | Initiates handshakes with clients. |
| `refresher.py`, `restorer.py` | Repeats the gratuitous ARP, and restores what others have removed from the kernel. |
| `counters.py`, `answers.py`, `drops.py` | Infers from counters whether clients get through, and why not. |
| `health_address.py`, `egress.py`, `first_day.py` | Checks the networks around the gateway. |
| `firewall_watch.py`, `conntrack_watch.py` | Watches the firewall and the conntrack table. |
| `shared_settings.py`, `comparison.py`, `other_gateways.py` | What the gateways must agree on, or know of each other. |

To add a health check:

1. Write a coroutine that makes one attempt, and passes its result to `note` of a `HealthCheck`
   (`raftstore/gateway/checks.py`). `health_address.py` is a small example.
2. Yield a `Check` for it from `WireguardGateway._checks`. The gateway then starts it, repeats it on demand, and reports
   its fault.
3. Test it with the fixture `lone` in `tests/wireguard/`, whose gateway has `problem()`. A fault moves clients, so also
   ask what happens when the check is wrong, and when it fails on all gateways at once.
"""
