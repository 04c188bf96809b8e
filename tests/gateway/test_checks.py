"""When a check counts as failed, and when it passes again."""

import pytest

from raftstore.gateway.checks import Fault, HealthCheck
from raftstore.node.gateway_api import Fitness


@pytest.mark.parametrize(
    ("fall", "rise", "attempts", "results"),
    [
        (1, 1, ".x.x", ".x.x"),
        (2, 1, "x.xx.x", "...x.."),
        (3, 2, "xxx.x..x", "..xxxx.."),
    ],
)
def test_only_consecutive_attempts_count(fall, rise, attempts, results):
    check = HealthCheck(fall=fall, rise=rise)
    found = ""
    for attempt in attempts:
        check.note("lost" if attempt == "x" else None)
        found += "x" if check.fault else "."
    assert found == results


@pytest.mark.parametrize(
    ("problems", "fault", "left"),
    [
        ([None, "a"], None, 1),
        (["a", None, "b"], None, 1),
        (["a", "b", "c", "d"], Fault("c", Fitness.UNABLE), 1),
    ],
)
async def test_a_run_ends_as_soon_as_the_result_is_clear(problems, fault, left):
    check = HealthCheck(fall=3, rank=Fitness.UNABLE)

    async def attempt():
        return problems.pop(0)

    await check.run(attempt, interval_s=0)
    assert (check.fault, len(problems)) == (fault, left)
