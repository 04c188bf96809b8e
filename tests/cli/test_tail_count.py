"""`raftstore audit tail -n` takes a number of lines, as tail(1) does, or a node, as all commands do."""

import json

import pytest

from tests.cli.audit_rig import write


def test_n_is_a_count_unless_a_node_has_that_id(cluster):
    for _ in range(8):
        cluster.call(cluster.nodes["vpn-1"].add_event)

    def numbers(value):
        result = cluster.run("audit", "tail", "-n", value, "-o", "json")
        assert result.exit_code == 0, result.output
        return [json.loads(line)["number"] for line in result.stdout.splitlines()]

    assert numbers("5") == [4, 5, 6, 7, 8]
    assert numbers("vpn-2") == []
    assert "there is no node 'vpn-9'" in cluster.run("audit", "tail", "-n", "vpn-9").stderr
    cluster.path.write_text(cluster.path.read_text().replace('"vpn-2"', '"5"'))
    assert numbers("5") == []


@pytest.mark.parametrize(
    ("options", "numbers"),
    [
        ((), [1, 2, 3, 4, 7, 8, 9]),
        (("--lines", "3"), [7, 8, 9]),
        (("-n", "2"), [8, 9]),
        (("--lines", "0"), []),
        (("--lines", "9" * 30), [1, 2, 3, 4, 7, 8, 9]),
    ],
)
def test_a_session_obeys_only_an_explicit_count(cluster, options, numbers):
    write(cluster.config.node("vpn-1").audit_dir)
    result = cluster.run("audit", "tail", "--session", "alice", *options, "-o", "json")
    assert result.exit_code == 0, result.output
    assert [json.loads(line)["number"] for line in result.stdout.splitlines()] == numbers


def test_resuming_with_after_skips_no_event_despite_a_count(cluster):
    for _ in range(8):
        cluster.call(cluster.nodes["vpn-1"].add_event)
    result = cluster.run("audit", "tail", "--lines", "2", "--after", "3", "-o", "json")
    assert [json.loads(line)["number"] for line in result.stdout.splitlines()] == [4, 5, 6, 7, 8]
