"""WireGuard gateways. Begin at `gateway.py`, which is the `Gateway` that `raftstore run` starts.

`clients/` says what a client is, and `kernel/` sets the machine up for it. `modes/` has what each mode adds.
`server_files/` reads and writes the files of plain servers. `dialler.py` sends handshake initiations to clients that
have an endpoint, with the help of `resolver.py`.
"""
