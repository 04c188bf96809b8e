"""Fetches and verifies the nodes' audit trails, and determines from them who owned a session.

Start with `trails.py`, which finds the files for `verification.py` and `owner.py`.
"""
