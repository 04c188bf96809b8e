"""A node's use of its disk. `persistence.py` recovers and writes the log and the snapshots."""
