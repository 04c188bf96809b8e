"""Random operations and faults in a whole cluster on virtual time, checked against its audit trail.

Each seed is a schedule of its own. It has races, migrations, failovers and impatient callers, and it has cuts, pauses,
crashes that lose writes, lost disks, slow disks and drifting clocks. Some logs are compacted, so that a node that lags
gets a snapshot. At every instant the world checks that no session has two owners, and readers check that no read is
stale. At the end the test compares the callers' answers with the trail. The parameter of a failed test is its seed.
"""

from random import Random

import pytest

from raftstore.core.proposals import Request
from tests.core.judging import Submission, judge
from tests.support.effort import some_of
from tests.support.virtual_cluster import BINDING, VirtualNode, World, requests_of

SESSIONS = [f"s{i}" for i in range(4)]
RUN_MS = 25_000
SEEDS = some_of(range(1, 13))


class Load:
    """Callers at every node, which request random operations on a few sessions."""

    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.requests = requests_of(world)
        self.submissions: list[Submission] = []
        self.reads = 0

    def act(self) -> None:
        node = self.rng.choice(list(self.world.nodes.values()))
        if node.core is None or node.core.stopped is not None or node.paused_until > self.world.now:
            return
        if self.rng.random() < 0.2:
            self._read(node)
            return
        request = self._choose(node)
        deadline_ms = node.core.cluster_clock.now_ms() + (request.timeout_ms or 2_000)
        self.submissions.append(
            Submission(node.node_id, node.core.incarnation, request, node.submit(request), deadline_ms)
        )

    def _read(self, node: VirtualNode) -> None:
        """Read, and check that the result is no older than any answer returned before the read began."""
        session_id, core = self.rng.choice(SESSIONS), node.cor
        answers = [one.caller.answer for one in self.submissions if one.request.session_id == session_id]
        known = max((a.record.state_version for a in answers if a and a.decided and a.reason is None), default=0)

        def ready(good: bool) -> None:
            record = core.replica.machine.sessions.get(session_id)
            if good:
                self.reads += 1
                assert known <= (0 if record is None else record.state_version), f"{node.node_id}: stale read"

        core.read(ready)

    def _choose(self, node: VirtualNode) -> Request:
        rng, requests = self.rng, self.requests
        session_id = rng.choice(SESSIONS)
        record = node.cor.replica.machine.sessions.get(session_id)
        timeout = rng.choice((None, None, 5, 30, 300))
        if record is None:
            return requests.create(session_id, BINDING, rng.choice((None, 8_000)), None, timeout)
        version = record.state_version + rng.choice((0, 0, 0, 0, 0, 1, -1))
        version = max(0, version)
        other = rng.choice([n for n in self.world.nodes if n != node.node_id])
        choices = [
            lambda: requests.reattach(session_id, version, BINDING, None, timeout),
            lambda: requests.reattach(session_id, version, BINDING, None, timeout),
            lambda: requests.failover(session_id, version, BINDING, timeout),
            lambda: requests.detach(session_id, version, "DETACHED", timeout),
            lambda: requests.renew(session_id, version, 600_000, timeout),
            lambda: requests.freeze(session_id, version, "MIGRATION", other, timeout),
            lambda: requests.transfer(session_id, version, timeout),
            lambda: requests.resume(session_id, version, BINDING, timeout),
            lambda: requests.thaw(session_id, version, timeout),
        ]
        return rng.choice(choices)()


class Faults:
    """Injects random faults, one or several at a time. `heal` clears them all."""

    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        kinds = ["cut", "pause", "crash", "slow_disk", "crash_all", "wall", "wipe"]
        self.kinds = rng.sample(kinds, rng.randint(2, 7))
        self.cuts_logs = rng.random() < 0.6

    def cut_a_log(self) -> None:
        """Let a random node write a snapshot and drop all but a few entries of its log."""
        node = self.rng.choice(list(self.world.nodes.values()))
        if node.core is not None and node.core.stopped is None and node.paused_until <= self.world.now:
            node.disk.write_snapshot(self.rng.choice((0, 0, 3, 50)))

    def act(self) -> None:
        world, rng = self.world, self.rng
        node = rng.choice(list(world.nodes.values()))
        match rng.choice(self.kinds):
            case "cut":
                world.cut([node.node_id], notice_ms=rng.choice((0, 100, 2_000)))
            case "pause":
                node.pause(rng.choice((50, 700, 4_000)))
            case "crash":
                if node.core is not None and sum(n.core is None for n in world.nodes.values()) == 0:
                    node.crash()
            case "wipe":
                if all(n.core is not None and n.core.raft.has_seat for n in world.nodes.values()):
                    node.crash()  # One at a time, because a cluster cannot survive losing a majority of its disks.
                    node.disk.wipe()
                    node.restart()
            case "slow_disk":
                node.sync_ms = rng.choice((1.0, 20.0, 400.0))
            case "crash_all":
                for member in world.nodes.values():
                    if member.core is not None:
                        member.crash()
            case "wall":
                node.wall_offset_ms = rng.choice((-86_400_000, 0, 86_400_000))

    def heal(self) -> None:
        world = self.world
        for node in world.nodes.values():
            if node.core is None:
                node.restart()
        world.heal()


def run_schedule(seed: int) -> World:
    rng = Random(seed)
    world = World(seed, size=rng.choice((3, 3, 5)), policy=rng.choice(("deny", "terminate")), drift_ppm=9_900)
    world.start_all()
    world.wait_ready()
    load, faults = Load(world, rng), Faults(world, rng)
    passed = 0.0
    while passed < RUN_MS:
        step = rng.expovariate(1 / 60)
        world.run(step)
        passed += step
        check_beliefs(world)
        load.act()
        if faults.cuts_logs and rng.random() < 0.1:
            faults.cut_a_log()
        if rng.random() < 0.03:
            faults.act()
        if rng.random() < 0.03:
            faults.heal()
    faults.heal()
    for node in world.nodes.values():
        node.sync_ms = 1.0
        assert node.failed is None, node.failed
    world.run(5_000)
    world.wait_ready()
    world.run(3_000)  # By then cluster time has passed every deadline.
    world.wait_equal()
    judge(world, load.submissions)
    assert load.reads > 0
    assert all(len(node.cor.replica.late) == 0 for node in world.nodes.values()), "a late binding was left bound"
    return world


def check_beliefs(world: World) -> None:
    """Check that answers and `on_fenced` alone tell an embedding program exactly what its node owns."""
    for node in world.nodes.values():
        if node.core is not None and node.core.stopped is None:
            assert node.believed == dict(node.core.owned.held()), f"{node.node_id} misled its embedder"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_schedule_keeps_every_promise(seed: int) -> None:
    """No session ever has two owners, the answers match the trail, and the cluster serves again in the end."""
    world = run_schedule(seed)
    assert world.owner_checks > 0
