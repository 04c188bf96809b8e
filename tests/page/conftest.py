"""Provides a cluster of fake nodes for the page tests."""

from tests.support.fake_cluster import cluster  # noqa: F401
