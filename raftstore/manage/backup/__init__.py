"""Backs up a cluster's state (`saving.py`), and builds a new cluster from a backup or a survivor (`recovery.py`)."""
