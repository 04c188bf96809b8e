"""The demo calls a promise kept or broken only if its evidence proves that."""

import pytest

from raftstore.cli.demo.verdicts import (
    ACCEPTED,
    Call,
    Elapsed,
    Failover,
    Sample,
    judge_failover,
    judge_lease,
    judge_trails,
)

LEASE_TTL_MS = 2_000


def test_the_bounds_of_an_elapsed_time_allow_for_both_requests():
    assert Call(12.0, 12.5).since(Call(10.0, 10.25)) == Elapsed(1_750, 2_500)


def owner(after_ms, lease_ms, took_ms=5):
    return Sample(Elapsed(after_ms, after_ms + took_ms), True, lease_ms)


def stopped(after_ms, took_ms=5):
    return Sample(Elapsed(after_ms, after_ms + took_ms), False, 0)


LEASES = {
    "stops in time": ([owner(10, 1_600), owner(1_590, 20), stopped(1_640)], True),
    "its lease ends between two questions": ([owner(10, 1_600), owner(1_608, 0), stopped(1_660)], True),
    "acts for a lease that is too long": ([owner(10, 3_357), owner(3_340, 20), stopped(3_390)], False),
    "acts too long with a plausible report": ([owner(10, 1_600), owner(2_001, 1_600), stopped(2_050)], False),
    "reports a lease that is too long": ([owner(10, 3_357), stopped(1_000)], False),
    "outlives its own report": ([owner(10, 1_400), owner(1_450, 0), owner(1_500, 0), stopped(1_550)], False),
    "a yes arrives late": ([owner(1_500, 0, took_ms=3_000), stopped(4_550)], None),
    "a no arrives late": ([owner(1_500, 100), stopped(1_550, took_ms=3_000)], None),
    "never seen as the owner": ([stopped(10)], None),
}


@pytest.mark.parametrize(("samples", "kept"), LEASES.values(), ids=LEASES)
def test_the_verdict_on_a_lease(samples, kept):
    assert judge_lease(samples, LEASE_TTL_MS).kept is kept


REFUSED = Failover(Elapsed(10, 15), "OWNER_STILL_LIVE")
FAILOVERS = {
    "waits for the lease": ([REFUSED, Failover(Elapsed(1_850, 1_860), ACCEPTED)], True),
    "waits for a part of it": ([REFUSED, Failover(Elapsed(900, 910), ACCEPTED)], False),
    "does not wait": ([Failover(Elapsed(10, 15), ACCEPTED)], False),
    "the lease ends during the attempt": ([REFUSED, Failover(Elapsed(1_700, 2_500), ACCEPTED)], None),
    "the first attempt is late": ([Failover(Elapsed(2_500, 2_510), ACCEPTED)], None),
    "an election takes the whole lease": (
        [Failover(Elapsed(10, 15), "NO_QUORUM"), Failover(Elapsed(2_500, 2_510), ACCEPTED)],
        None,
    ),
}


@pytest.mark.parametrize(("attempts", "kept"), FAILOVERS.values(), ids=FAILOVERS)
def test_the_verdict_on_a_failover(attempts, kept):
    assert judge_failover(attempts, reported_ms=1_800).kept is kept


def event(kind, version):
    return {"event": kind, "session_id": "alice", "state_version": version}


CREATED, FROZEN, MOVED = event("SessionCreated", 1), event("Frozen", 2), event("OwnerChanged", 3)
WHOLE = [{"event": "NodeJoined"}, CREATED, event("Refused", 1), FROZEN, MOVED]
TRAILS = {
    "whole": (WHOLE, WHOLE, True),
    "all nodes lack the same event": ([CREATED, FROZEN], [CREATED, FROZEN], False),
    "one node lacks an event": (WHOLE, [CREATED, MOVED], False),
    "a refusal is no change": (WHOLE, [CREATED, FROZEN, event("Refused", 3)], False),
    "an event is doubled": (WHOLE, [*WHOLE, MOVED], False),
}


@pytest.mark.parametrize(("first", "second", "kept"), TRAILS.values(), ids=TRAILS)
def test_the_verdict_on_the_trails(first, second, kept):
    assert judge_trails({"alice": range(1, 4)}, {"vpn-1": first, "vpn-2": second}).kept is kept


def test_a_missing_event_is_named():
    evidence = judge_trails({"alice": range(1, 4)}, {"vpn-1": [CREATED, FROZEN]}).evidence
    assert "vpn-1" in evidence
    assert "version 3 of alice" in evidence


def test_trails_without_changes_confirm_nothing():
    assert judge_trails({}, {"vpn-1": WHOLE}).kept is None
