"""The benchmark `tunnel losses`: what clients lose with a cluster, and with one plain WireGuard server.

`rows.py` lists the disturbances, `trial.py` runs one of them, and `counting.py` defines what counts as lost.
"""
