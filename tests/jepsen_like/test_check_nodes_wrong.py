"""The command `check --node` convicts wrong copies of the example VPN."""

import itertools

import pytest

from jepsen_like.check.faults import DRAIN
from jepsen_like.check.nodes.schedule import plan
from tests.jepsen_like.node_checks import check, wrong

pytestmark = pytest.mark.slow

# A drain is the shortest fault, and it leaves each resting client to `on_assigned`.
DRAIN_FIRST = str(next(seed for seed in itertools.count() if plan(seed, 0)[0][0] == DRAIN))


def test_a_node_that_never_asks_owns_is_convicted(tmp_path):
    status, said = check(tmp_path, node=wrong("NeverAsks"))
    assert status == 1, said
    assert "Likely mistake: Check the session's handle, or `owns()`, for each packet." in said


def test_a_node_that_revives_ended_sessions_is_convicted(tmp_path):
    status, said = check(tmp_path, "--seed", DRAIN_FIRST, node=wrong("Revives"))
    assert status == 1, said
    assert "CONVICTED: an ended session was served." in said
    assert "create=False" in said


def test_a_node_that_takes_no_session_up_is_convicted(tmp_path):
    status, said = check(tmp_path, "--seed", DRAIN_FIRST, node=wrong("NeverTakesUp"))
    assert status == 1, said
    assert "CONVICTED: a client was not served in the end." in said
    assert "`on_assigned`" in said
    assert f"--time-limit 1 --seed {DRAIN_FIRST}" in said
