"""Judges a whole cluster, for `raftstore status` and the page."""
