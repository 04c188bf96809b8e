"""The cluster map and the time for tests of a recovery."""

from raftstore.members import Member, read_map_entry
from tests.support.machines import encode_map

WALL_MS = 1_700_000_000_000
MEMBERS = [Member(node, f"{node}:1") for node in "abc"]


def map_with(**settings):
    return read_map_entry(encode_map(1, MEMBERS, settings)).cluster_map
