"""The processes of three nodes and their workers, and the faults that hit them."""

import asyncio
import sys
import time
from pathlib import Path

from jepsen_like import history
from jepsen_like.cluster.cluster import LOG_SHOWN_CHARS, READY_WAIT_S, STOP_WAIT_S, ClusterError, about_exit
from jepsen_like.cluster.local_nodes import LocalNodes
from jepsen_like.cluster.programs import with_defect
from jepsen_like.history import Event
from jepsen_like.workers import program, schedule
from jepsen_like.workers.schedule import NODES, ROLES, TIMING_MS, Fault, Role
from raftstore.testing.child import kill_all
from raftstore.testing.processes import POLL_S, ProcessCluster
from raftstore.testing.waiting import until

SAVES_IN_FLIGHT_S = 0.25  # how long commits stall before a slow reload, so that the worker's saves pile up


class WorkerProcesses:
    """Runs in `directory`. The workers' journals and logs go into `journals`. Call `close`, whatever happens."""

    def __init__(self, directory: Path, journals: Path, seed: int, defect: str | None) -> None:
        self._nodes = LocalNodes(NODES, directory, defect, timing=TIMING_MS)
        self._faults: list[Event] = []
        self._workers = ProcessCluster([], journals)
        self._current: dict[Role, str] = {}
        self._seed = seed
        self._defect = defect

    async def start(self) -> None:
        """Start the nodes and the workers, and wait until each worker serves."""
        self._nodes.start(*NODES)
        await self._nodes.bootstrap()
        await self._nodes.wait_ready(*NODES)
        for role in ROLES:
            self._start_worker(role)
        await self.settle()

    async def stop_workers(self) -> None:
        """Stop all workers gracefully."""
        await self._stop(*self._current.values())

    def close(self) -> None:
        """Kill all processes."""
        kill_all([*self._workers.processes.values(), *self._nodes.processes.values()])

    def events(self) -> list[Event]:
        """Return the history so far. A torn last line of a journal is skipped, because its worker has not gone on."""
        events = [event for worker in self._workers.processes for event in history.Reader(self._journal(worker))]
        return sorted([*events, *self._faults], key=lambda event: event["time"])

    async def settle(self) -> None:
        """Wait until the cluster has acknowledged a new save of each worker."""
        since_ns = time.monotonic_ns()
        for worker in self._current.values():
            await self._wait_for_save(worker, since_ns)

    # --- faults -------------------------------------------------------------------------------------------------------
    async def inject(self, fault: Fault) -> None:
        """Inject a fault, and return when it is over."""
        worker, node = self._current[fault.role], fault.role.node
        if fault.kind in (schedule.RELOAD, schedule.SLOW_RELOAD):  # As in a real reload, the successor starts first.
            await self._wait_for_save(self._start_worker(fault.role), since_ns=0)
        self._note("fault", fault, worker)
        match fault.kind:
            case schedule.RELOAD:
                await self._stop(worker)
            case schedule.SLOW_RELOAD:
                await self._stop_while_commits_stall(worker, node, fault.seconds)
            case schedule.WORKER_KILL:
                self._workers.kill(worker)
                self._start_worker(fault.role)
            case schedule.WORKER_PAUSE:
                await _pause(self._workers, [worker], fault.seconds)
            case schedule.NODE_KILL:
                self._nodes.kill(node)
                self._nodes.start(node)
            case schedule.NODE_PAUSE:
                await _pause(self._nodes, [node], fault.seconds)
            case schedule.NODE_PARTITION:
                await self._nodes.cut_off(node)
                await asyncio.sleep(fault.seconds)
                await self._nodes.heal(node)
        self._note("heal", fault, worker)

    def _note(self, f: str, fault: Fault, worker: str) -> None:
        value = {"kind": fault.kind, "nodes": [fault.role.node], "worker": worker}
        event = {"time": time.monotonic_ns(), "type": "info", "process": "nemesis", "f": f, "value": value}
        self._faults.append({**event, "key": None, "node": None})

    async def _stop_while_commits_stall(self, worker: str, node: str, seconds: float) -> None:
        async def stop_soon() -> None:
            await asyncio.sleep(SAVES_IN_FLIGHT_S)
            await self._stop(worker)

        others = [other for other in NODES if other != node]
        await asyncio.gather(_pause(self._nodes, others, seconds), stop_soon())

    # --- workers ------------------------------------------------------------------------------------------------------
    def _start_worker(self, role: Role) -> str:
        """Start a process in this role, and return its name, which no other process of the run has."""
        worker = self._current[role] = f"{role.name}{len(self._workers.processes)}"
        journal = self._journal(worker)
        journal.touch()
        arguments = [str(journal), self._nodes.endpoint(role.node), worker, role.name, str(self._seed)]
        command = [sys.executable, "-m", program.__name__, *arguments]
        self._workers.start_process(worker, with_defect(command, self._defect))
        return worker

    def _journal(self, worker: str) -> Path:
        return self._workers.directory / f"{worker}.jsonl"

    async def _wait_for_save(self, worker: str, since_ns: int) -> None:
        def has_saved() -> bool:
            if not self._workers.is_running(worker):
                log = self._workers.log(worker)
                raise ClusterError(about_exit(f"the worker {worker}", self._workers.processes[worker], log))
            if exits := self._nodes.exits():
                raise ClusterError(exits[0])
            recent = (event for event in history.Reader(self._journal(worker)) if event["time"] > since_ns)
            return any(event["f"] == "save" and event["type"] == "ok" for event in recent)

        too_late = f"saved nothing for {READY_WAIT_S:g} s"
        await until(has_saved, within_s=READY_WAIT_S, poll_s=POLL_S, error=lambda _: self._failed(worker, too_late))

    async def _stop(self, *workers: str) -> None:
        for worker in workers:
            self._workers.processes[worker].terminate()
        for worker in workers:
            await self._workers.wait_ended(worker, STOP_WAIT_S)
            if self._workers.processes[worker].returncode != 0:
                raise self._failed(worker, "did not stop gracefully")

    def _failed(self, worker: str, what: str) -> ClusterError:
        return ClusterError(f"the worker {worker} {what}:\n{self._workers.log(worker)[-LOG_SHOWN_CHARS:]}")


async def _pause(processes: ProcessCluster, names: list[str], seconds: float) -> None:
    processes.freeze(*names)
    await asyncio.sleep(seconds)
    processes.thaw(*names)
