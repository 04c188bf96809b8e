"""Machine faults: processes die, pause or are cloned, disks hang, fail or corrupt data, and clocks drift.

None of these faults makes a majority forget what it promised.
"""

import os
from random import Random

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.network import FaultBase
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.core.proposals import Request, Ticket
from raftstore.protocol import ops

KEEPS = (0.0, 0.3, 0.7, 1.0)  # the share of unsynced changes that survive a power loss
DAY_MS = 86_400_000
SMALL_BACKLOG_BYTES = 32_768  # a small backlog limit for a hanging disk; it must fit two of the largest entries
HANG_OPS_MS = 40  # the interval between operations while a disk hangs
SHORT_BYTES = 1_000  # the free space that a nearly full disk reports
SHORT_EACH_MS = 500  # the delay between one disk running low on space and the next
SETTLES_MS = 2_500  # how long leadership may keep moving after the last disk has run low
RESTS_MS = 5_000  # how long leadership is monitored after that
ELECTIONS_MAX = 3  # the elections allowed in that period, because an earlier fault may still be active
CLAIMS_MAX = 60  # how many times a new process requests a session before the previous process's lease expires
CHILD_IS_SOUND, CHILD_OWNS, CHILD_FAILED = 0, 1, 2  # exit statuses


class MachineFaults(FaultBase):
    """Faults that affect one machine, or several at the same time."""

    # --- processes -------------------------------------------------------------------------------------------
    def _kill(self, rng: Random, target: SimMachine) -> str | None:
        if not target.is_up:
            return None
        self.world.kill(target)
        return self._down(rng, "kill", target)

    def _power(self, rng: Random, target: SimMachine) -> str | None:
        if not target.is_up:
            return None
        target.lose_power(rng.choice(KEEPS))
        return self._down(rng, "power", target)

    def _kill_all(self, rng: Random, target: SimMachine) -> str | None:
        for machine in self.world.machine_list:
            if machine.is_up:
                self.world.kill(machine)
                self._until(rng, "kill_all", machine, lambda machine=machine: self.world.start(machine))  # type: ignore[misc]
        return "all"

    def _power_all(self, rng: Random, target: SimMachine) -> str | None:
        for machine in self.world.machine_list:
            if machine.is_up:
                machine.lose_power(rng.choice(KEEPS))
                self._until(rng, "power_all", machine, lambda machine=machine: self.world.start(machine))  # type: ignore[misc]
        return "all"

    def _restart(self, rng: Random, target: SimMachine) -> str | None:
        """Shut down gracefully, then start a new process."""
        process = target.process
        if process is None or process.core is None or process.is_stopping:
            return None
        self.world.stop_gracefully(target, drain=rng.random() < 0.3)
        return "stopped"

    def _wipe(self, rng: Random, target: SimMachine) -> str | None:
        """Wipe one disk, or as many as the majority can spare."""
        wiped = []
        for machine in (target, *rng.sample(self.world.machine_list, rng.choice((0, 2)))):
            if self.world.may_damage(machine):
                machine.lose_power(0.0)
                machine.wipe()
                self._down(rng, "wipe", machine)
                wiped.append(machine.node_id)
        return f"{', '.join(wiped)}" if wiped else None

    def _amnesia(self, rng: Random, target: SimMachine) -> str | None:
        """Let some nodes fall behind. Then wipe the disk of an up-to-date node and isolate the remaining ones."""
        machines = list(self.world.machine_list)
        rng.shuffle(machines)
        half = len(machines) // 2
        lagging, wiped, knowing = machines[:half], machines[half], machines[half + 1 :]
        if not self.world.may_damage(wiped):
            return None
        network, names = self.world.network, [machine.node_id for machine in machines]
        behind = network.block(self._both_ways([machine.node_id for machine in lagging], names))

        def swap() -> None:
            behind()
            apart = network.block(self._both_ways([machine.node_id for machine in knowing], names))
            self._until(rng, "amnesia", target, apart)
            if self.world.may_damage(wiped):
                wiped.lose_power(0.0)
                wiped.wipe()
                self._until(rng, "amnesia", wiped, lambda: self.world.start(wiped), rng.randint(5, 300))
            self.world.note_reach()

        self._until(rng, "amnesia", target, swap, rng.randint(300, 3_000))
        return f"{wiped.node_id} forgets"

    def _flap(self, rng: Random, target: SimMachine) -> str | None:
        """Power-cycle all other machines repeatedly during an election."""
        if not target.is_up:
            return None
        target.lose_power(rng.choice(KEEPS))
        election_ms = self.world.plan.timing["election_timeout_max_ms"]
        others = [machine for machine in self.world.machine_list if machine is not target]
        for machine in others:
            for _ in range(4):
                self.world.later(rng.randint(0, 3 * election_ms) * MS, self._flicker, machine, rng)
        return self._until(rng, "flap", target, lambda: self.world.start(target), 3 * election_ms)

    def _flicker(self, machine: SimMachine, rng: Random) -> None:
        if machine.is_up and not self.world.is_ending:
            machine.lose_power(rng.choice(KEEPS))
            self._until(rng, "flap", machine, lambda: self.world.start(machine), rng.randint(1, 40))

    def _orphan(self, rng: Random, target: SimMachine) -> str | None:
        """Restart all nodes but one with different wall clocks. That node is isolated, and its lease is still valid."""
        lasts = self._cut(rng, "orphan", target, self._both_ways([target.node_id], self._others(target)))
        lease_ms = self.world.plan.timing["lease_ttl_ms"]
        ahead_ms = rng.choice((0, lease_ms, 3 * lease_ms, 60_000, DAY_MS - 10_000))
        for machine in self.world.machine_list:
            if machine is not target and machine.is_up:
                machine.lose_power(rng.choice(KEEPS))
                machine.clock.wall_offset_ms += ahead_ms
                self._until(rng, "orphan", machine, lambda m=machine: self.world.start(m), rng.randint(5, 100))  # type: ignore[misc]
        return f"{target.node_id} is left, {lasts}, wall clocks {ahead_ms} ms ahead"

    def _lag(self, rng: Random, target: SimMachine) -> str | None:
        """Block a node's incoming messages for less than a lease, while the others fill and compact the log."""
        others = self._others(target)
        lasts_ms = self.world.plan.timing["lease_ttl_ms"] * rng.uniform(0.3, 0.75)
        pairs = [(other, target.node_id) for other in others]
        if rng.random() < 0.4:
            pairs += [(target.node_id, other) for other in others]
        self.rivals.overtake(target.node_id, lasts_ms, rng)
        return self._cut(rng, "lag", target, pairs, lasts_ms)

    def _pause(self, rng: Random, target: SimMachine) -> str | None:
        return self._sleep(rng, "pause", target, "paused_until", self._duration(rng))

    def _stall(self, rng: Random, target: SimMachine) -> str | None:
        return self._sleep(rng, "stall", target, "stalled_until", self._duration(rng))

    def _short_stall(self, rng: Random, target: SimMachine) -> str | None:
        """Stall the event loop for about `loop_stall_max_ms`. It often resumes before the watchdog notices."""
        if target.process is None:
            return None
        lasts_ms = target.process.config.timing.loop_stall_max_ms * rng.uniform(0.9, 1.2)
        return self._sleep(rng, "short_stall", target, rng.choice(("stalled_until", "paused_until")), lasts_ms)

    # --- disks -----------------------------------------------------------------------------------------------
    def _slow_disk(self, rng: Random, target: SimMachine) -> str | None:
        disk = target.disk
        disk.sync_min_ns, disk.sync_max_ns = rng.choice(((20 * MS, 60 * MS), (100 * MS, 500 * MS), (2 * MS, 900 * MS)))
        return self._until(rng, "slow_disk", target, disk.at_usual_speed)

    def _write_error(self, rng: Random, target: SimMachine) -> str | None:
        return self._disk_error(rng, target, "write")

    def _sync_error(self, rng: Random, target: SimMachine) -> str | None:
        return self._disk_error(rng, target, "sync")

    def _disk_error(self, rng: Random, target: SimMachine, kind: str) -> str | None:
        """Fail one disk call. Most calls are for the log, so the fault sometimes targets the audit files."""
        disk = target.disk
        disk.fail_in[kind] = rng.randint(0, 20)
        lasts = self._until(rng, f"{kind}_error", target, disk.heal)
        if rng.random() < 0.3:
            disk.fail_in[kind] = rng.randint(0, 3)
            disk.fails_below = str(target.config.node(target.node_id).audit_dir)
        return lasts

    def _full(self, rng: Random, target: SimMachine) -> str | None:
        target.disk.capacity_bytes = target.disk.used_bytes() + rng.choice((0, 2_000, 50_000))
        return self._until(rng, "full", target, target.disk.heal)

    def _flip(self, rng: Random, target: SimMachine) -> str | None:
        """Flip a stored bit while the process is down."""
        if not self.world.may_damage(target):
            return None
        self.world.kill(target)
        target.disk.is_damaged = True
        where = target.disk.flip()
        self._down(rng, "flip", target)
        return where or "nothing there"

    def _hang(self, rng: Random, target: SimMachine) -> str | None:
        """Hang all syncs on one or more disks while callers keep sending requests."""
        lasts_ms = rng.choice((500, 8_000, 15_000, 40_000)) * rng.uniform(0.6, 1.4)
        now, limit_ns = self.world.scheduler.now, self.world.plan.time_limit_ms * MS
        until = min(now + int(lasts_ms * MS), limit_ns)
        others = [machine for machine in self.world.machine_list if machine is not target]
        rng.shuffle(others)
        hanging = [target, *others[: rng.choice((0, 0, 0, 1, len(others)))]]
        backlog_bytes_max = rng.choice((max(SMALL_BACKLOG_BYTES, 2 * self.world.plan.entry_bytes), None))
        for machine in hanging:
            machine.disk.hang(until)
            if backlog_bytes_max is not None and machine.process is not None and machine.process.runtime is not None:
                machine.process.runtime.persistence._worker.backlog_bytes_max = backlog_bytes_max
        for at in range(now, min(until, now + 20_000 * MS), HANG_OPS_MS * MS):
            self.world.later(at - now, self.rivals.load.act, rng.getrandbits(40))
        lasts = self._until(rng, "hang", target, lambda: None, (until - now) / MS)
        return f"{', '.join(machine.node_id for machine in hanging)} for {lasts}"

    def _short(self, rng: Random, target: SimMachine) -> str | None:
        """Let all disks run low on space, one after another. Each still has room for the log itself."""
        machines = [machine for machine in self.world.machine_list if machine is not target]
        rng.shuffle(machines)
        all_ms = len(machines) * SHORT_EACH_MS
        lasts = self._until(rng, "short", target, self._end_short, all_ms + SETTLES_MS + RESTS_MS + SHORT_EACH_MS)
        for i, machine in enumerate((target, *machines)):
            self.world.later(i * SHORT_EACH_MS * MS, self._begin_short, self._count, machine)
        self.world.later((all_ms + SETTLES_MS) * MS, self._watch_leadership, self._count, self.done + 1)
        return lasts

    def _begin_short(self, number: int, machine: SimMachine) -> None:
        if number in self.ends:
            machine.disk.reported_free = SHORT_BYTES

    def _end_short(self) -> None:
        for machine in self.world.machine_list:
            machine.disk.reported_free = None

    def _watch_leadership(self, number: int, done: int) -> None:
        """Start counting elections. All disks are now low on space, so changing the leader would not help."""
        elected, processes = len(self.world.promise.leaders), self._processes()
        self.world.later(RESTS_MS * MS, self._judge_leadership, number, done, elected, processes)

    def _judge_leadership(self, number: int, done: int, elected: int, processes: list[Process | None]) -> None:
        elected = len(self.world.promise.leaders) - elected
        is_calm = self.done == done and self._processes() == processes  # No new fault, and no upgrade in progress.
        if number in self.ends and is_calm and elected > ELECTIONS_MAX:
            detail = f"{elected} leaders in {RESTS_MS} ms while all disks are low on space"
            self.world.violation("restless", detail)

    def _processes(self) -> list[Process | None]:
        return [machine.process for machine in self.world.machine_list]

    # --- memory ----------------------------------------------------------------------------------------------
    def _rot(self, rng: Random, target: SimMachine) -> str | None:
        """Corrupt a field of one session in a node's memory. The next state comparison should stop that node.

        The other nodes must be healthy, and none may have a state that it only copied. Otherwise it would be impossible
        to determine which node is wrong. The field does not affect ownership, because callers must not notice anything
        before the nodes do.
        """
        leader, cores = self.world.leader(), [process.core for process in self.world.serving()]
        if leader is None or target.process is None or self.ends or not self.world.may_damage(target):
            return None
        if len(cores) < len(self.world.machine_list) or any(core.why_refused() is not None for core in cores):
            return None
        sessions = target.process.core.replica.machine.sessions
        if not len(sessions) or any(core.replica.machine.origin != core.store_id for core in cores):
            return None
        leader.loop.run(leader.core.submit, Ticket(Request(ops.join)))
        record = rng.choice(sorted(sessions.values()))
        sessions[record.session_id] = record._replace(created_at_ms=record.created_at_ms + 1)
        target.disk.is_damaged = target.disk.is_wrong = True
        return f"{record.session_id} at {target.node_id}"

    # --- cloned processes: a clone must never own a session that another process owns ------------------------
    def _former(self, rng: Random, target: SimMachine) -> str | None:
        """Keep a process running without its disk and peers, like a cloned VM, and start the next one.

        Sometimes the next process shuts down gracefully. Then only the old process's lease protects its sessions.
        """
        if target.process is None or target.process.core is None or target.process.is_stopping:
            return None
        former = target.leave_behind()
        if former is None:
            return None
        lease_ms = self.world.plan.timing["lease_ttl_ms"]
        self.world.later(rng.randint(5, 300) * MS, self.world.start, target)
        if rng.random() < 0.4:
            self.world.later(int(lease_ms * rng.uniform(0.1, 0.6) * MS), self._stop_next, target)
        self.rivals.claim(target.node_id, rng, CLAIMS_MAX, 1.3 * lease_ms / CLAIMS_MAX)

        def end() -> None:
            if former in target.former:
                target.former.remove(former)
                former.end()

        return f"{former.name} lives on for {self._until(rng, 'former', target, end, 2 * lease_ms)}"

    def _stop_next(self, target: SimMachine) -> None:
        if not self.world.is_ending:
            self.world.stop_gracefully(target, drain=False)

    def _fork(self, rng: Random, target: SimMachine) -> str | None:
        """Fork the real process and ask the child what it owns."""
        process = target.process
        if process is None or process.runtime is None:
            return None
        owned = [session_id for session_id, _ in process.runtime.owned.held() if process.node.owns(session_id)]
        if not owned:
            return None
        pid = os.fork()
        if pid == 0:
            status = CHILD_FAILED
            try:
                status = CHILD_OWNS if any(process.node.owns(session_id) for session_id in owned) else CHILD_IS_SOUND
            finally:
                os._exit(status)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if status != CHILD_IS_SOUND:
            what = "owns sessions of its parent" if status == CHILD_OWNS else f"exited with status {status}"
            self.world.violation("fork", f"a forked child of {process.name} {what}")
        return f"{process.name} forks"

    # --- clocks ----------------------------------------------------------------------------------------------
    def _wall(self, rng: Random, target: SimMachine) -> str | None:
        target.clock.wall_offset_ms = rng.choice((-DAY_MS, -5_000, 0, 60_000, DAY_MS, 400 * DAY_MS))
        return f"{target.clock.wall_offset_ms} ms"

    def _drift(self, rng: Random, target: SimMachine) -> str | None:
        plan = self.world.plan
        bound = plan.drift_ppm * (20 if plan.beyond_drift else 1)
        bound = min(bound, 500_000)
        self.world.set_drift(target, rng.choice((-bound, bound, rng.randint(-bound, bound))))
        return f"rate {target.clock.rate}"
