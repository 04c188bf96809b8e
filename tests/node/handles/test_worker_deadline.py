"""How long a worker may serve, and how long its node must assume that it does."""

from types import SimpleNamespace

import pytest

from raftstore.node.workers.deadline import WORKER_DEADLINE_MAX_MS, Deadline
from tests.support.node_parts import MS, FakeClock


class Granting:
    """A node without clock drift, whose lease the test sets."""

    def __init__(self, *, has_own_stall_limit=False):
        self.clock = FakeClock()
        self._owned = SimpleNamespace(own_until_ns=0)
        runtime = SimpleNamespace(
            clock=self.clock,
            owned=self._owned,
            is_open=True,
            config=SimpleNamespace(stall_limit_follows=not has_own_stall_limit),
            machine=SimpleNamespace(params={"max_clock_drift_ppm": 0}),
        )
        self.deadline = Deadline(runtime, lambda: None)

    def grant(self, lease_ms):
        self._owned.own_until_ns = self.clock.ns + lease_ms * MS
        return self.deadline.grant()


@pytest.mark.parametrize(
    ("lease_ms", "has_own_stall_limit", "granted_ms"),
    [(1_000, False, 1_000), (3_001, False, WORKER_DEADLINE_MAX_MS), (9_000, True, 9_000)],
)
async def test_a_long_lease_gives_a_long_deadline_only_on_request(lease_ms, has_own_stall_limit, granted_ms):
    assert Granting(has_own_stall_limit=has_own_stall_limit).grant(lease_ms) == granted_ms


@pytest.mark.parametrize("leases_ms", [(2_000, 0), (500, 2_000), (500, 2_000, 1_000)], ids=str)
async def test_the_longest_deadline_counts_because_a_later_one_may_not_have_arrived(leases_ms):
    node = Granting()
    assert tuple(map(node.grant, leases_ms)) == leases_ms
    node.clock.pass_ms(1_999)
    assert node.deadline.may_run
    node.clock.pass_ms(1)
    assert not node.deadline.may_run
