"""Faults of a worker process. Meanwhile its clients reconnect to other workers, on the same node or elsewhere."""

from __future__ import annotations

from random import Random

from jepsen_like.sim.faults_network import FaultBase
from jepsen_like.sim.host_clients import HostClient
from jepsen_like.sim.process import Process, SimMachine
from jepsen_like.sim.virtual_time import MS
from jepsen_like.sim.worker_clients import WorkerLoad
from jepsen_like.sim.worker_program import WorkerProgram

WAYS = ("pause", "pause", "kill", "reload", "slow reader", "slow reader", "lost connection", "bad releases")
SHORT_MS = (100, 400, 1_000, 2_500)  # upper limits; deadlines last 300 or 1,000 ms
LONG_MS = 8_000
CONTESTS = ("reconnect", "reconnect", "reconnect", "login", "migrate", "terminate")
CONTESTED = 0.6  # the share of its sessions that are requested elsewhere


class WorkerFaults(FaultBase):
    """The `worker` fault, which prefers a worker that is serving clients."""

    def _worker(self, rng: Random, target: SimMachine) -> str | None:
        load = self.rivals.load
        assert isinstance(load, WorkerLoad)
        able = [one for process in self.world.serving() for one in load.servers_at(process) if not one.is_stopping]
        if not able:
            return None
        worker, way = rng.choice([one for one in able if one.live_handles()] or able), rng.choice(WAYS)
        served = {handle.session_id for handle in worker.live_handles()}
        self._inject(load, worker, way, rng)
        for client in load.clients:
            if client.key in served and rng.random() < CONTESTED:
                process = rng.choice((worker.process, load.any_node(rng) or worker.process))
                after_ns = int(rng.random() * rng.choice(SHORT_MS) * MS)
                self.world.later(
                    after_ns, self._ask_for, load, rng.choice(CONTESTS), process, client, Random(rng.random())
                )
        self.world.reached[f"worker {way}"] += 1
        return f"{worker.name}: {way}"

    def _ask_for(self, load: WorkerLoad, way: str, process: Process, client: HostClient, rng: Random) -> None:
        if process in self.world.serving():
            load.begin(way, process, client, rng)

    def _inject(self, load: WorkerLoad, worker: WorkerProgram, way: str, rng: Random) -> None:
        short_ns = int(rng.uniform(0.5, 1) * rng.choice(SHORT_MS) * MS)
        lasts_ns = rng.choice((short_ns, short_ns, LONG_MS * MS))
        if way == "pause":
            load.watch.expect_stop(worker)
            worker.pause(lasts_ns)
        elif way == "kill":
            load.watch.expect_stop(worker)
            worker.kill()
            self.world.later(lasts_ns, load.start_worker, worker.process)
        elif way == "reload":
            load.start_worker(worker.process)
            self.world.later(rng.choice((0, 200)) * MS, worker.stop)
        elif way == "slow reader":
            worker.read_slowly(short_ns, lasts_ns)
        elif way == "lost connection":
            worker.lose_connection(rng.choice((0, short_ns)))
        else:
            worker.bad_releases = rng.randint(1, 3)
