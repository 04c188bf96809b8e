"""Who serves a node's sessions, and how that program learns of each arrival and each loss.

`application.py` is the boundary, and `serving_node.py` passes the core's events across it. `departures.py` says what
may happen to a session that is leaving, and `releaser.py` lets the program release it before the node gives it up.
`lease_regained.py` returns sessions to the program after a gap in the lease. `kept_values.py` carries the last values
that a stop could not save over to the next start. The callbacks themselves are called in `raftstore/host/`.
"""
