"""Tests of the trial that counts round trips. On the virtual clock, only the links' delay takes time."""

import json
from pathlib import Path

import pytest

from jepsen_like.bench.trials.round_trips import SCENARIOS, RoundTrips


@pytest.mark.slow
async def test_every_call_is_counted_in_round_trips(tmp_path: Path) -> None:
    result = await RoundTrips(repeats=1).run(tmp_path, lambda _text: None)
    calls = json.loads(json.dumps(result.figures))["calls"]
    assert list(calls) == [scenario.name for scenario in SCENARIOS]

    # Raft fixes the cost of one commit, so these show that the unit and the roles are right.
    assert calls["save, at the leader"]["whole"] == pytest.approx(1, abs=0.2)
    assert calls["save, at a follower"]["whole"] == pytest.approx(2, abs=0.2)

    for name, cost in calls.items():
        if "reconnect" in name or "replaces" in name:
            assert 0 < cost["unserved"] <= cost["whole"], name
        else:
            assert cost["unserved"] is None, name
    figures = [figure for cost in calls.values() for figure in cost.values() if figure is not None]
    assert [finding.measured for finding in result.findings] == figures
