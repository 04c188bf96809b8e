"""Gives the tests of the page a cluster of fake nodes."""

from tests.support.fake_cluster import cluster  # noqa: F401
