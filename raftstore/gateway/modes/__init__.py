"""The ways in which clients' packets reach the gateways. Start with `mode.py`, which says what a mode may do."""
