"""Random faults under random load, and then a check of every answer that a caller got.

The seed of a run is the parameter of the test, so a failure shows it.
"""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from tests.integration.real_cluster import RealCluster
from tests.integration.storm import Storm, account, check


@pytest.mark.slow
@pytest.mark.parametrize("seed", [20_261_121])
def test_every_answer_given_in_a_storm_of_faults_was_true(seed):
    """No session has two owners, no commit is lost or repeated, and no refused operation takes effect."""
    with RealCluster() as cluster:

        async def main():
            async with cluster.connect() as nodes:
                storm = Storm(cluster, nodes, seed)
                await storm.rage(storm.faults())
                reports = await cluster.audit_settled()
                assert all(r.first == 1 and not r.gaps for r in reports) and len({r.head for r in reports}) == 1
                return storm

        storm = asyncio.run(main())
        kinds = Counter(told for told, _, _ in storm.outcomes.values())
        print(kinds, storm.looks, "looks")
        assert kinds["committed"] > 50 and kinds["refused"] > 10
        check(storm, "vpn-1")


def test_the_account_finds_every_kind_of_lie():
    """It finds a lost commit, a repeated one, one with another epoch, and a refused operation that took effect."""
    fields = {"event": "Reattached", "session_id": "s", "owner": "vpn-1", "epoch": 1}
    events = [fields | {"detail": d, "state_version": v} for v, d in enumerate(["a0", "a2", "a2", "a3", "a4"], start=2)]
    told = SimpleNamespace(session_id="s", owner="vpn-1", epoch=1)
    storm = SimpleNamespace(
        outcomes={
            "a0": ("committed", "s", SimpleNamespace(**vars(told), state_version=2)),
            "a1": ("committed", "s", SimpleNamespace(**vars(told), state_version=9)),
            "a2": ("unknown", "s", None),
            "a3": ("refused", "s", None),
            "a4": ("committed", "s", SimpleNamespace(session_id="s", owner="vpn-1", epoch=2, state_version=6)),
            "a5": ("unknown", "s", None),
        }
    )
    assert [attempt for attempt, *_ in account(storm, events)] == ["a1", "a2", "a3", "a4"]
