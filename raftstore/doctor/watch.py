"""Repeats the examination on a running gateway, so that `raftstore status` shows what `raftstore doctor` objects to.

The jobs are those of the command, so a new check needs nothing here. Like the command, each round reads cluster.conf
again, because the next start will. An objection moves no client and stops nothing.

The checks of the network start programs and read all routes. So a round repeats them only if something has changed.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from raftstore.config import ClusterConfig, WireguardTable
from raftstore.doctor.examination import jobs_for, run_jobs
from raftstore.doctor.host_names import ResolvedNames
from raftstore.doctor.jobs import Job, count_unfinished
from raftstore.doctor.report import Check, Verdict
from raftstore.errors import ConfigError
from raftstore.status import Objection
from raftstore.system.threads import in_thread
from raftstore.wireguard.kernel.changes import ROUTING, CheckSchedule, KernelChanges
from raftstore.wireguard.kernel.inspection import is_port_in_use
from raftstore.wireguard.kernel.notifications import Subject

EVERY_S = 8.0
CONFIRM_AFTER_S = 1.0  # An objection counts only if it is seen twice, because a file may be in mid-copy.
WHILE_PROBLEM_S = 2.0  # The status should show promptly that a problem is fixed.
TIMEOUT_S = 10.0
UNFINISHED_MAX = 64  # No new round starts while this many checks are hanging.

log = logging.getLogger("raftstore.gateway")


class NetworkFindings:
    """Caches the results of the `notified` jobs while they are valid. One round at a time may use this."""

    def __init__(self, running: WireguardTable) -> None:
        subjects = (*ROUTING, Subject.FILTERS)
        self._schedule = CheckSchedule(KernelChanges(subjects, running.device, running.inner), subjects, pause_s=0.0)
        self._inputs: object = None
        self._found: dict[int, list[Check]] = {}  # by the number of the job

    def reusing(self, jobs: Sequence[Job], config: ClusterConfig, names: ResolvedNames) -> list[Job]:
        """Return these jobs, with the `notified` ones returning their cached results if nothing has changed."""
        if config.wireguard is None:
            return list(jobs)
        nodes = [(node, names.resolved(node.peer)) for node in config.nodes]
        inputs = (config.wireguard, nodes, len(jobs), is_port_in_use("udp", config.wireguard.port))
        if inputs != self._inputs or self._schedule.is_due():
            with self._schedule.checking():
                self._inputs = inputs
                self._found = {}  # A job that hangs writes into the previous dict.
        return [
            replace(job, check=partial(_run_cached, job, number, self._found)) if job.notified else job
            for number, job in enumerate(jobs)
        ]


def _run_cached(job: Job, number: int, found: dict[int, list[Check]]) -> list[Check]:
    """Return the job's previous result, or run it.

    A problem is never cached, because it may come from a program that has failed.
    """
    checks = found.get(number) or job.run()
    if all(check.verdict in (Verdict.OK, Verdict.WARNING) for check in checks):
        found[number] = checks
    return checks


def find_objections(
    running: ClusterConfig,
    node_id: str,
    gated_devices: Sequence[str],
    *,
    has_gate: bool,
    kept: NetworkFindings | None = None,
) -> list[Check]:
    """Return the problems and warnings that the status of this running node would not otherwise report.

    That another node's name does not resolve is only a warning, because known addresses stay in use.
    """
    try:
        config = ClusterConfig.load(running.source)
        own = (config.node(node_id),)
    except ConfigError as problem:
        return [Check("node", Verdict.PROBLEM, str(problem), "The node cannot restart until that is fixed.")]
    names = ResolvedNames(config)
    jobs = jobs_for(config, own, names, gated_devices, has_gate=has_gate, needs_others=False, timeout_s=TIMEOUT_S)
    jobs = [job for job in jobs if not job.shown_by]
    checks = run_jobs(jobs if kept is None else kept.reusing(jobs, config, names), TIMEOUT_S, TIMEOUT_S)
    return [check for check in checks if check.verdict in (Verdict.PROBLEM, Verdict.WARNING)]


async def watch(find: Callable[[], list[Check]], report: Callable[[list[Objection]], object]) -> None:
    """Call `find` periodically in a thread, and `report` what it finds twice in a row. Runs until canceled."""
    suspected: set[tuple[str, Verdict]] = set()  # A detail may change from round to round, as free space does.
    reported: list[Check] = []
    pause_s = EVERY_S
    while True:
        await asyncio.sleep(pause_s)
        if count_unfinished() >= UNFINISHED_MAX:
            continue
        try:
            found = await in_thread("raftstore-watch", find)  # A stop must not wait for the name server.
        except Exception as problem:  # No error may stop the gateway or the rounds.
            found = [Check("node", Verdict.WARNING, f"the machine cannot be examined: {problem!r}")]
        confirmed = [check for check in found if (check.name, check.verdict) in suspected]
        suspected = {(check.name, check.verdict) for check in found}
        _log_new_problems(confirmed, reported)
        reported = confirmed
        report([Objection(name=c.name, verdict=c.verdict.value, detail=c.detail, remedy=c.remedy) for c in reported])
        if confirmed != found:
            pause_s = CONFIRM_AFTER_S
        else:
            pause_s = WHILE_PROBLEM_S if _problem_names(reported) else EVERY_S


def _problem_names(checks: Sequence[Check]) -> set[str]:
    return {check.name for check in checks if check.verdict is Verdict.PROBLEM}


def _log_new_problems(checks: Sequence[Check], previous: Sequence[Check]) -> None:
    for check in checks:
        if check.verdict is Verdict.PROBLEM and check.name not in _problem_names(previous):
            log.warning("this machine has a problem: %s. %s", check.detail, check.remedy)
