"""Tests of the table of known defects, and of how soon the checks find some of them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from jepsen_like.sim import (
    defects_attach,
    defects_gateway,
    defects_health,
    defects_host,
    defects_leadership,
    defects_members,
    defects_modes,
    defects_node,
    defects_ownership,
    defects_raft,
    defects_restore,
    defects_service,
    defects_short_lease,
    defects_storage,
    defects_workers,
    mutants,
)
from jepsen_like.sim.plan import Moment, draw
from jepsen_like.sim.plan_extras import with_extras
from jepsen_like.sim.run import Options, run_plan, run_seed
from jepsen_like.sim.schedules import SCHEDULES, run_schedule

pytestmark = pytest.mark.slow

TABLES = (
    defects_attach.ATTACH_MUTANTS,
    defects_gateway.GATEWAY_MUTANTS,
    defects_health.HEALTH_MUTANTS,
    defects_host.HOST_MUTANTS,
    defects_leadership.LEADERSHIP_MUTANTS,
    defects_members.MEMBER_MUTANTS,
    defects_modes.MODE_MUTANTS,
    defects_node.NODE_MUTANTS,
    defects_ownership.OWNERSHIP_MUTANTS,
    defects_raft.RAFT_MUTANTS,
    defects_restore.RESTORE_MUTANTS,
    defects_service.SERVICE_MUTANTS,
    defects_short_lease.SHORT_LEASE_MUTANTS,
    defects_storage.STORAGE_MUTANTS,
    defects_workers.OVERLOAD_MUTANTS,
    defects_workers.WORKER_MUTANTS,
)


def test_no_name_stands_for_two_defects() -> None:
    """The joined table has as many mutants as the tables of all subjects."""
    assert len(mutants.MUTANTS) == sum(map(len, TABLES))


def found_after_power_failures(mutant: str) -> Iterator[str]:
    """Run one cluster after another for as long as the caller iterates, and yield the checks that find something.

    All nodes lose power simultaneously, several times, so anything that a disk has lost stays missing.
    """
    faults = tuple(Moment(at_ms, "power_all", salt=at_ms) for at_ms in (3_000, 6_000, 9_000))
    for seed in range(20):
        plan = replace(draw(seed, time_limit_s=12), size=3, snapshot_every_entries=20, faults=faults)
        yield from (check for check, _ in run_plan(plan, Options(mutant=mutant)).found)


def test_a_log_cleared_at_a_restart_is_noticed() -> None:
    """Acknowledged entries after the newest snapshot are missing."""
    assert any(found_after_power_failures("snapshot-clears-the-log"))


def test_a_lost_audit_event_is_noticed() -> None:
    """After a crash, the files lack an event that the audit trail called durable."""
    assert "audit" in found_after_power_failures("audit-never-synced")


def test_a_program_that_is_not_notified_of_losses_is_noticed() -> None:
    """It has no `on_release`, and keeps serving sessions that others have taken over."""
    plan = replace(draw(0, time_limit_s=60), releases=False, follows_recipe=False)
    assert run_plan(plan, Options()).valid is True
    assert "fenced" in dict(run_plan(plan, Options(mutant="loss-told-only-to-releasers")).found)


@pytest.mark.plain
@pytest.mark.parametrize("mutant", ["short-stall-unreported", "regained-without-a-callback"])
def test_a_silent_gap_in_owns_is_noticed(mutant: str) -> None:
    """The only faults are stalls of about `loop_stall_max_ms`."""
    plan = with_extras(replace(draw(0, time_limit_s=15), faults=()), ["short-stalls"])
    assert "fenced" in dict(run_plan(plan, Options(mutant=mutant)).found)
    assert run_plan(plan).valid is True


def test_a_client_with_two_names_is_noticed() -> None:
    """Two gateways serve one address, each under another name."""
    options = Options(workload="gateway", mode="shared", mutant="served-under-two-names", time_limit_s=30)
    assert "two_gateways" in (check for seed in range(20) for check, _ in run_seed(seed, options).found)


@pytest.mark.plain
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_fails_only_with_its_defect(name: str) -> None:
    """The same schedule passes without the defect."""
    sound = run_schedule(name)
    assert sound.valid is True, sound.line()
    assert run_schedule(name, mutant=name).valid is False
