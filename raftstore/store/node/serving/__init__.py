"""Who serves a node's sessions, and how that program learns of each arrival and each loss.

`server.py` is the boundary, and `serving_node.py` passes the core's events across it. `releases.py` lets the program
release a session before the node gives it up, and `comeback.py` returns sessions to it after a gap in the lease.
`dispatch.py` calls its callbacks. `pairs.py` lets two steps of a move share a commit.
"""
