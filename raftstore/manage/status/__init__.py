"""What `raftstore status` and the page conclude about a cluster.

`health.py` asks all nodes for their views (`../views.py`). `verdict.py` finds the worst problem, `causes.py` names it
for programs, and `remarks.py` adds what else deserves attention. Each other file examines one subject for them.
"""
