"""Real runs convict a few planted defects. A step of the deep checks runs them all."""

import pytest
from click.testing import CliRunner

from jepsen_like.cli import main
from jepsen_like.defects.store import STORE_DEFECTS
from jepsen_like.rules.store import STICKY

pytestmark = pytest.mark.real_clock


@pytest.mark.parametrize("name", ["replay-accepted", "log-never-synced", "owner-outlives-lease"])
def test_a_defect_is_convicted_under_its_rule(name):
    found = CliRunner().invoke(main, ["defects", "--convict", name])
    assert found.exit_code == 0, found.output
    assert found.output.endswith("PASS: 1 of 1 runs convicted their defect\n")


def test_a_conviction_under_another_rule_does_not_count(monkeypatch):
    monkeypatch.setattr("jepsen_like.convictions.DEFECTS", [STORE_DEFECTS["replay-accepted"]._replace(rule=STICKY)])
    found = CliRunner().invoke(main, ["defects", "--convict", "replay-accepted"])
    assert found.exit_code == 1 and "NOT CONVICTED under sticky" in found.output
    assert "accepted this reattach, but REPLAY_DETECTED was due" in found.output
