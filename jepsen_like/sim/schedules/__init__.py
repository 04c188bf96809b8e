"""Scripted schedules for planted defects that random seeds find rarely or never.

A schedule consists of a plan with no load or faults, and a function that drives the run step by step. The cluster and
the checks are the same as for random seeds. A schedule must fail with its defect and pass without it. To add one, write
a function that takes a `ScriptedRun`, and register it in the table of its module.
"""

from jepsen_like.sim.run import Options, Result, run_plan
from jepsen_like.sim.schedules.gateways import GATEWAY_SCHEDULES
from jepsen_like.sim.schedules.hand_overs import HAND_OVER_SCHEDULES
from jepsen_like.sim.schedules.hosts import HOST_SCHEDULES
from jepsen_like.sim.schedules.kept_values import KEPT_VALUE_SCHEDULES
from jepsen_like.sim.schedules.last_values import LAST_VALUE_SCHEDULES
from jepsen_like.sim.schedules.leadership import LEADERSHIP_SCHEDULES
from jepsen_like.sim.schedules.levels import LEVEL_SCHEDULES
from jepsen_like.sim.schedules.losses import LOSS_SCHEDULES
from jepsen_like.sim.schedules.members import MEMBER_SCHEDULES
from jepsen_like.sim.schedules.next_attempts import NEXT_ATTEMPT_SCHEDULES
from jepsen_like.sim.schedules.nodes import NODE_SCHEDULES
from jepsen_like.sim.schedules.notices import NOTICE_SCHEDULES
from jepsen_like.sim.schedules.open_releases import OPEN_RELEASE_SCHEDULES
from jepsen_like.sim.schedules.ownership import OWNERSHIP_SCHEDULES
from jepsen_like.sim.schedules.pauses import PAUSE_SCHEDULES
from jepsen_like.sim.schedules.programs import PROGRAM_SCHEDULES
from jepsen_like.sim.schedules.promises import PROMISE_SCHEDULES
from jepsen_like.sim.schedules.raft import RAFT_SCHEDULES
from jepsen_like.sim.schedules.rebinds import REBIND_SCHEDULES
from jepsen_like.sim.schedules.restore import RESTORE_SCHEDULES
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, quiet_plan
from jepsen_like.sim.schedules.short_lease import SHORT_LEASE_SCHEDULES
from jepsen_like.sim.schedules.stops import STOP_SCHEDULES
from jepsen_like.sim.schedules.workers import WORKER_SCHEDULES

__all__ = ["SCHEDULES", "Schedule", "ScriptedRun", "quiet_plan", "run_schedule"]

SCHEDULES: dict[str, Schedule] = {
    **GATEWAY_SCHEDULES,
    **HAND_OVER_SCHEDULES,
    **HOST_SCHEDULES,
    **KEPT_VALUE_SCHEDULES,
    **LAST_VALUE_SCHEDULES,
    **LEADERSHIP_SCHEDULES,
    **LEVEL_SCHEDULES,
    **LOSS_SCHEDULES,
    **MEMBER_SCHEDULES,
    **NEXT_ATTEMPT_SCHEDULES,
    **NODE_SCHEDULES,
    **NOTICE_SCHEDULES,
    **OPEN_RELEASE_SCHEDULES,
    **OWNERSHIP_SCHEDULES,
    **PAUSE_SCHEDULES,
    **PROGRAM_SCHEDULES,
    **PROMISE_SCHEDULES,
    **RAFT_SCHEDULES,
    **REBIND_SCHEDULES,
    **RESTORE_SCHEDULES,
    **SHORT_LEASE_SCHEDULES,
    **STOP_SCHEDULES,
    **WORKER_SCHEDULES,
}


def run_schedule(name: str, mutant: str | None = None) -> Result:
    """Run and check the named schedule."""
    schedule = SCHEDULES[name]
    return run_plan(schedule.plan, Options(mutant=mutant), schedule.script)
