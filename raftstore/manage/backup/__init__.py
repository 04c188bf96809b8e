"""Saves the state of a cluster (`saving.py`), and makes a new cluster from a backup or a survivor (`recovery.py`)."""
