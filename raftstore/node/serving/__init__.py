"""Who serves a node's sessions, and how that program learns of each arrival and each loss.

`application.py` is the boundary, and `serving_node.py` passes the core's events across it. `releases.py` lets the
program release a session before the node gives it up, and `lease_regained.py` returns sessions to it after a gap in the
lease. `open_releases.py` holds a released session until another node has taken it. `kept_values.py` carries the last
values that a stop could not save over to the next start. The callbacks themselves are called in `raftstore/host/`.
"""
