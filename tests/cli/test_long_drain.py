"""`raftstore drain` waits for as long as sessions keep leaving, and says how many clients went unforced."""

import asyncio

import pytest

from raftstore.cli.target import SLOW_TIMEOUT_S

STEP_S = SLOW_TIMEOUT_S / 4
NO_ANSWER = "no answer in time"


@pytest.fixture
def drain_through(cluster, monkeypatch):
    """Return a function that runs the command against a drain with these numbers of remaining sessions."""
    node = cluster.nodes["vpn-1"]
    finish = node.drain

    def run(steps, *options, **counts):
        async def drain(**arguments):
            for remaining in steps:
                progress = {"running": True, "moved": 0, "failed": 0, "remaining": remaining, "last_problem": None}
                node.extra_status = {"drain": progress | counts}
                await asyncio.sleep(STEP_S)
            return await finish(**arguments) | counts

        monkeypatch.setattr(node, "drain", drain)
        return cluster.run("drain", "--node", "vpn-1", *options)

    return run


def test_a_drain_that_makes_progress_is_waited_for(drain_through):
    result = drain_through([6, 5, 4, 3, 2, 1])
    assert result.exit_code == 0, result.output


def test_a_drain_that_stands_still_is_not_waited_for(drain_through):
    result = drain_through([6] * 6)
    assert result.exit_code != 0 and NO_ANSWER in result.stderr


def test_an_explicit_timeout_covers_the_whole_drain(drain_through):
    result = drain_through([3, 2, 1], "--timeout", str(2 * STEP_S))
    assert result.exit_code != 0 and NO_ANSWER in result.stderr


@pytest.mark.parametrize(
    ("left", "words"), [(1, "1 client has left by itself"), (2, "2 clients have left by themselves")]
)
def test_a_drain_counts_the_clients_that_left_by_themselves(drain_through, left, words):
    result = drain_through([3], left=left)
    assert f"3 sessions still have to move, and {words}" in result.stderr
    rows = [" ".join(line.split()) for line in result.stdout.splitlines()]
    assert rows == ["node vpn-1", f"left by themselves {left}", "moved 0", "failed 0"]


@pytest.mark.parametrize("counts", [{"left": 0}, {}], ids=["nobody has left", "an older node"])
def test_a_drain_without_such_clients_does_not_mention_them(drain_through, counts):
    result = drain_through([3], **counts)
    assert "3 sessions still have to move" in result.stderr
    assert "left" not in result.output
