"""WireGuard gateways. Start with `gateway.py`, the `Gateway` that `raftstore run` starts.

`clients/` defines what a client is, and `kernel/` configures the machine for it. `modes/` has the mode-specific parts.
`server_files/` reads and writes the configuration files of plain servers. `dialer.py` initiates handshakes with
clients that have an endpoint, using `resolver.py`.
"""
