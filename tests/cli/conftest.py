"""Provides a cluster of fake nodes for the command-line tests."""

from tests.cli.wireguard_rig import gateways  # noqa: F401
from tests.support.fake_cluster import cluster  # noqa: F401
