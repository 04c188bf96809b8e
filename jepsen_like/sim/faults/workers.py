"""Faults of a worker process. Meanwhile its clients reconnect to other workers, on the same node or elsewhere.

Workers are paused, killed and reloaded, read slowly, lose their connections, and hang or fail in `on_release`. Varied
workers each have their own options, also pause together with their node, and crash soon after they start.
"""

from random import Random

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.network import FaultBase
from jepsen_like.sim.hosts.clients import HostClient
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.workers.clients import WorkerLoad
from jepsen_like.sim.workers.program import WorkerProgram

WAYS = ("pause", "pause", "kill", "reload", "slow reader", "slow reader", "lost connection", "bad releases")
VARIED_WAYS = (*WAYS, "paused machine", "paused machine", "crash loop", "crash loop", "crash loop")
SHORT_MS = (100, 400, 1_000, 2_500)  # upper limits; deadlines last 300 or 1,000 ms
LONG_MS = 8_000
CONTESTS = ("reconnect", "reconnect", "reconnect", "login", "migrate", "terminate")
CONTESTED = 0.6  # the share of its sessions that are requested elsewhere
STALLS_MS = (100, 300)  # upper limits for the time in which nothing commits during a crash loop


class WorkerFaults(FaultBase):
    """The `worker` fault, which prefers a worker that is serving clients."""

    def _worker(self, rng: Random, target: SimMachine) -> str | None:
        load = self.rivals.load
        assert isinstance(load, WorkerLoad)
        able = [one for process in self.world.serving() for one in load.servers_at(process) if not one.is_stopping]
        if not able:
            return None
        assert self.world.plan.host is not None
        worker = rng.choice([one for one in able if one.live_handles()] or able)
        way = rng.choice(VARIED_WAYS if self.world.plan.host.is_varied else WAYS)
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
        elif way == "paused machine":
            self._pause_machine(load, worker.process, short_ns, rng)
        elif way == "crash loop":
            self._crash_loop(load, worker, rng)
        else:
            worker.bad_releases = rng.randint(1, 3)

    def _pause_machine(self, load: WorkerLoad, process: Process, later_ns: int, rng: Random) -> None:
        """Pause a node and its workers together, as on a stalled VM. The workers wake up later than the node."""
        lasts_ms = process.config.timing.loop_stall_max_ms * rng.uniform(1, 2)
        for worker in load.servers_at(process):
            worker.pause(int(lasts_ms * MS) + later_ns)
        self._sleep(rng, "pause", process.machine, "paused_until", lasts_ms)

    def _crash_loop(self, load: WorkerLoad, worker: WorkerProgram, rng: Random) -> None:
        """Stop this worker and those of its node that take arrivals. Their first successor with `on_arrival` fails."""
        process = worker.process
        stopped = [one for one in load.servers_at(process) if one is worker or one.options.has_on_arrival]
        for one in stopped:
            one.stop()
        load.start_worker(process, worker.options._replace(has_on_arrival=False))
        after_ns = rng.choice(SHORT_MS[:3]) * MS
        self.world.later(after_ns, self._start_briefly, load, worker, rng)
        for _ in stopped[1:]:
            self.world.later(after_ns + rng.choice(SHORT_MS[1:]) * MS, load.start_worker, process)

    def _start_briefly(self, load: WorkerLoad, former: WorkerProgram, rng: Random) -> None:
        """Stall all disks while the node's clients reconnect. A worker with `on_arrival` comes and goes meanwhile."""
        world, process = self.world, former.process
        if world.is_ending or process not in world.serving():
            return
        stall_ns = int(rng.uniform(0.5, 1) * rng.choice(STALLS_MS) * MS)
        for machine in world.machine_list:
            machine.disk.stalls_until = max(machine.disk.stalls_until, world.scheduler.now + stall_ns)
        for client in load.clients:
            session = load.known_as(client.key).session
            if session is not None and session.owner == process.node_id and rng.random() < CONTESTED:
                after_ns = rng.randrange(stall_ns)
                world.later(after_ns, self._ask_for, load, "reconnect", process, client, Random(rng.random()))

        def start() -> None:
            worker = load.start_worker(process, former.options._replace(has_on_arrival=True))
            world.later(rng.randrange(stall_ns // 2), rng.choice((worker.stop, worker.kill)))

        world.later(stall_ns // 2, start)
