"""Bootstraps a cluster and changes its members. Begin at `membership.py`.

`node_files.py` and `changed_node.py` keep the operator's files in step with the members.
"""
