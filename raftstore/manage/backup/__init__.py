"""Saves the state of a cluster, and makes a new cluster from a backup or from a survivor."""
