"""The ways in which clients' packets reach the gateways. Begin at `mode.py`, which says what a mode may do."""
