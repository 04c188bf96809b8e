"""Gives the tests of the command line a cluster of fake nodes."""

from tests.cli.wireguard_rig import gateways  # noqa: F401
from tests.support.fake_cluster import cluster  # noqa: F401
