"""What all nodes and their clients must read alike.

`ops.py` has the operations, `codec.py` the frames between nodes, `worker_wire.py` the lines between a node and its
workers, and `formats.py` the versions of stored data.
"""
