"""The callers of a run in which each node has several workers, and the supervisor that replaces workers."""

from collections.abc import Sequence
from functools import partial
from random import Random

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.clients import HostLoad
from jepsen_like.sim.hosts.program import Server, ServerOptions
from jepsen_like.sim.workers.program import WorkerProgram
from jepsen_like.sim.workers.watch import WorkerWatch

SILENT_DEATHS = 0.3  # the share of workers that do not notice their node's death, as over TCP after a power loss


class WorkerLoad(HostLoad):
    """The clients of `HostLoad`, with each request going to a random worker of its node."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._workers: dict[str, list[WorkerProgram]] = {}  # by node, including the dead ones
        self.watch = WorkerWatch(world, self.nodes, self.workers_of)

    def workers_of(self, process: Process) -> Sequence[WorkerProgram]:
        return self._workers.get(process.node_id, ())

    def servers_at(self, process: Process) -> Sequence[WorkerProgram]:
        return [one for one in self.workers_of(process) if one.process is process and one.is_running]

    def _server_at(self, process: Process, rng: Random) -> Server | None:
        able = [one for one in self.servers_at(process) if one.is_connected]
        return rng.choice(able) if able else None

    def _start_servers(self, process: Process) -> None:
        self.watch.started(process)
        process.on_end = lambda: self._node_ended(process)
        if not self.workers_of(process):
            assert self.plan.host is not None
            for _ in range(self.plan.host.workers):
                self.start_worker(process)

    def start_worker(self, process: Process, options: ServerOptions | None = None) -> WorkerProgram:
        """Start another worker on this process's machine. Without `options`, the plan determines them."""
        workers = self._workers.setdefault(process.node_id, [])
        name = f"{process.node_id}/worker-{len(workers) + 1}"
        worker = WorkerProgram(self.world, process, name, self._poll, self._lapsed, options)
        worker.stop_host = partial(self.ledger.stop, worker, partial(self.stops.stop_worker, worker, worker.stop_host))
        worker.on_last_value, worker.on_value_read = self.ledger.returned, self.ledger.received
        worker.send_client = self._send_client
        workers.append(worker)
        self._servers.append(worker)
        return worker

    def _lapsed(self, worker: WorkerProgram) -> None:
        self.watch.lapsed(worker)

    def _node_ended(self, process: Process) -> None:
        if self.world.is_over:
            for server in self._servers:
                server.die()
            return
        for worker in self.workers_of(process):
            if worker.process is process and worker.socket is not None:
                if self._rng.random() < SILENT_DEATHS:
                    worker.socket.peer.cut()
                else:
                    worker.socket.peer.abort()

    def come_to_rest(self) -> None:
        """Kill the workers. They may hold hundreds of sessions, whose renewals would never leave a quiet moment."""
        for process in self.world.serving():
            for worker in self.servers_at(process):
                worker.kill()

    def _lingers_ms(self) -> int:
        timing = self.world.slowest_timing
        return 2 * (timing["lease_ttl_ms"] + timing["op_timeout_ms"])
