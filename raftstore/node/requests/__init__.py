"""How requests get into a node, and their answers back.

`bridge.py` carries a request to the node's thread. `admission.py` refuses what the node cannot accept, with the
exceptions of `overload.py`, and passes the rest to the core. `session_locks.py` orders the procedures that want the same
session. `scans.py` and `listing.py` read the replica. `throttle.py` spreads the starts of many tasks, and
`batch_lock.py` keeps them in batches.
"""
