"""Injects faults into raftstore clusters, and checks each run's history for sessions with two owners.

`jepsen_like/README.md` describes the layout. `python -m jepsen_like --help` lists the commands.
"""
