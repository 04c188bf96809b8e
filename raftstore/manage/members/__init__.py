"""Bootstraps a cluster and changes its members. Start with `membership.py`.

`node_files.py` and `changed_node.py` keep the operator's files in sync with the membership.
"""
