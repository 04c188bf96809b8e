"""Bootstraps a cluster, changes its members, and keeps the operator's files in step with them."""
