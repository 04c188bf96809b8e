"""Repeats the examination on a running gateway, so that `raftstore status` shows what `raftstore doctor` objects to.

The jobs are those of the command, so a new check needs nothing here. Like the command, each round reads cluster.conf
anew, because the next start will. An objection moves no client and stops nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from raftstore.config import ClusterConfig
from raftstore.doctor.examination import NAMES_SHARE, jobs_for, run_jobs
from raftstore.doctor.host_names import ResolvedNames
from raftstore.doctor.jobs import count_unfinished
from raftstore.doctor.report import Check, Verdict
from raftstore.errors import ConfigError
from raftstore.status import Objection

EVERY_S = 8.0
CONFIRM_AFTER_S = 1.0  # An objection counts at the second look, because a file may just be copied.
WHILE_PROBLEM_S = 2.0  # The status should soon tell that a problem is mended.
TIMEOUT_S = 10.0
UNFINISHED_MAX = 64  # While so many checks hang, no round begins.

log = logging.getLogger("raftstore.gateway")


def find_objections(
    running: ClusterConfig, node_id: str, gated_devices: Sequence[str], *, has_gate: bool
) -> list[Check]:
    """Return the problems and warnings of which the status of this running node would not tell otherwise.

    That another node's name does not resolve is only a warning, because known addresses stay in use.
    """
    try:
        config = ClusterConfig.load(running.source)
        own = (config.node(node_id),)
    except ConfigError as problem:
        return [Check("node", Verdict.PROBLEM, str(problem), "Until that is mended, the node cannot start again.")]
    names = ResolvedNames(config, TIMEOUT_S * NAMES_SHARE)
    jobs = jobs_for(config, own, names, gated_devices, has_gate=has_gate, needs_others=False, timeout_s=TIMEOUT_S)
    checks = run_jobs([job for job in jobs if not job.shown_by], TIMEOUT_S, TIMEOUT_S)
    return [check for check in checks if check.verdict in (Verdict.PROBLEM, Verdict.WARNING)]


async def watch(find: Callable[[], list[Check]], tell: Callable[[list[Objection]], object]) -> None:
    """Call `find` in a thread again and again, and `tell` what it has found twice in a row, until this is cancelled."""
    suspected: set[tuple[str, Verdict]] = set()  # A detail may change from round to round, as free space does.
    told: list[Check] = []
    pause_s = EVERY_S
    while True:
        await asyncio.sleep(pause_s)
        if count_unfinished() >= UNFINISHED_MAX:
            continue
        try:
            found = await asyncio.to_thread(find)
        except Exception as problem:  # Whatever it is, the gateway goes on, and so do the rounds.
            found = [Check("node", Verdict.WARNING, f"the machine cannot be examined: {problem!r}")]
        confirmed = [check for check in found if (check.name, check.verdict) in suspected]
        suspected = {(check.name, check.verdict) for check in found}
        _log_new_problems(confirmed, told)
        told = confirmed
        tell([Objection(name=c.name, verdict=c.verdict.value, detail=c.detail, remedy=c.remedy) for c in told])
        if confirmed != found:
            pause_s = CONFIRM_AFTER_S
        else:
            pause_s = WHILE_PROBLEM_S if _problem_names(told) else EVERY_S


def _problem_names(checks: Sequence[Check]) -> set[str]:
    return {check.name for check in checks if check.verdict is Verdict.PROBLEM}


def _log_new_problems(checks: Sequence[Check], former: Sequence[Check]) -> None:
    for check in checks:
        if check.verdict is Verdict.PROBLEM and check.name not in _problem_names(former):
            log.warning("this machine has a problem: %s. %s", check.detail, check.remedy)
