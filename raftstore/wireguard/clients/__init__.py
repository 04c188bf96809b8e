"""WireGuard clients. Start with `entry.py`, which defines a client's entry in the shared table.

`roster.py` checks that a client does not conflict with other clients, or with the nodes and routers in `hosts.py`.
`keys.py` handles its keys, and `client_file.py` writes its configuration file.
"""
