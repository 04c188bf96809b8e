"""Reads the machine's firewall, and tells which packets it definitely drops. Start with `listing.py`."""
