"""The commands parse the times that they print, and state the bounds of a duration in its own units."""

import json
import re

from raftstore.errors import InvalidArgument
from tests.support.fake_node import first_map
from tests.support.zones import local_zone


def test_a_time_printed_by_audit_tail_selects_exactly_that_event(cluster):
    node = cluster.nodes["vpn-1"]
    for wall_ms in (1_761_438_600_047, 1_761_442_200_047, 1_761_442_200_049):  # 02:30 happened twice on that day.
        cluster.call(lambda wall_ms=wall_ms: node.add_event(session_id="alice", wall_ms=wall_ms))
    with local_zone("Europe/Berlin"):
        times = re.findall(r"2025-\S+", cluster.run("audit", "tail").stdout)
        assert times == [f"2025-10-26T02:30:00.{end}" for end in ("047+02:00", "047+01:00", "049+01:00")]
        assert [len(cluster.run("audit", "tail", "--since", time).stdout.splitlines()) for time in times] == [3, 2, 1]


def test_a_ttl_above_the_cluster_limit_is_reported_in_days(cluster):
    """Programs get the node's response unchanged."""
    cluster.maps.append(first_map())
    problem = "must be an integer from 1 to 604800000"
    cluster.nodes["vpn-1"].failure = InvalidArgument("ttl_ms", problem)
    result = cluster.run("session", "create", "alice", "--ttl", "30d", "-n", "vpn-1", "-o", "json")
    assert result.exit_code == 2
    assert result.stderr == "raftstore: --ttl can be at most 7 d, which is the setting sessions.ttl_max_ms.\n"
    assert json.loads(result.stdout) == {"outcome": "invalid", "field": "ttl_ms", "problem": problem}
