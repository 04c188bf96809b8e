"""Tests of the check that a gate opens."""

from types import SimpleNamespace as Fake
from unittest.mock import MagicMock

import pytest

from jepsen_like.sim.gateways import gates
from raftstore.gateway import Gateway
from raftstore.protocol.gateway_names import ADDRESS

RENEW_BEFORE_MS = 60_000


@pytest.mark.parametrize(
    ("expires_at_ms", "is_standby", "is_excused"),
    [(RENEW_BEFORE_MS - 1, True, True), (RENEW_BEFORE_MS, True, False), (RENEW_BEFORE_MS - 1, False, False)],
)
def test_only_a_standby_may_wait_for_the_renewal_of_the_address(expires_at_ms, is_standby, is_excused, monkeypatch):
    engine = Fake(table=Fake(settled_ns={ADDRESS: 0}), reconciler=Fake(_renew_before_ms=RENEW_BEFORE_MS), mode=None)
    monkeypatch.setattr(gates, "engine_of", lambda gateway: engine)
    process = MagicMock(served=MagicMock(Gateway))
    process.machine.kernel.passes_probes = is_standby
    process.machine.clock.now_ns.return_value = 1
    process.node.owns.return_value = True
    process.core.replica.machine.sessions = {ADDRESS: Fake(expires_at_ms=expires_at_ms)}
    assert gates._stands_by(process) is is_excused
