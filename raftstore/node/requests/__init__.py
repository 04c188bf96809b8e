"""How requests get into a node, and their answers back.

`admission.py` refuses what the node cannot accept, with the exceptions of `overload.py`, and passes the rest to the
core. `ungated.py` refuses clients that a gateway without a gate may still serve. `session_locks.py` orders the
procedures that want the same session. `scans.py` and `listing.py` read the replica, and `polling.py` waits for states
that have no event.
"""
