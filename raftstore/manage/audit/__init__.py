"""Fetches and verifies the audit trails of nodes, and tells from them who owned a session.

Begin at `trails.py`, which finds the files for `verification.py` and `owner.py`.
"""
