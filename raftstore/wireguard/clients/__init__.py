"""What a WireGuard client is. Begin at `entry.py`, which has its entry in the shared table.

`roster.py` judges whether it fits beside the others, and beside the nodes and routers of `hosts.py`. `keys.py` has its
keys, and `client_file.py` its configuration.
"""
