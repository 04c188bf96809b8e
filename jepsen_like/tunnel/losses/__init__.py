"""The `tunnel losses` benchmark: client downtime with a cluster versus one plain WireGuard server.

`rows.py` lists the disturbances, `trial.py` runs one of them, and `counting.py` defines what counts as lost.
"""
