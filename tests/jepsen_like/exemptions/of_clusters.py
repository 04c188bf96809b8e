"""The borders of the checks of nodes and gateways, and of the scenes that spare a cluster something.

For a scene, a case counts as convicted if the cluster is not spared, so that the usual checks apply to it.
"""

from dataclasses import replace

from jepsen_like.sim.cluster.news import News
from jepsen_like.sim.ending import Ending
from jepsen_like.sim.faults import clones, stalls
from jepsen_like.sim.faults.restore import RestoreFaults
from jepsen_like.sim.gateways.causes import FIRST_RENEWAL_NS, Causes
from jepsen_like.sim.gateways.gates import RETRY_NS, Gates, Shut
from jepsen_like.sim.gateways.tunnels import Habit
from jepsen_like.sim.plans.gateways import GATEWAY_LEASE_MS, with_gateway_timing
from jepsen_like.sim.run import Simulation
from jepsen_like.sim.schedules.script import quiet_plan
from tests.jepsen_like.exemptions.border import Border, case
from tests.jepsen_like.exemptions.fakes import FOREVER, NOW, Fake, FakeWorld, process_in, returning


# --- nodes ------------------------------------------------------------------------------------------------------------
@case
def fenced(epoch, *bindings):
    """The node loses epoch 16 of "s", and `on_fenced` names this one."""
    news = News()
    news.turned_false("s", 16, 0, has_expired=False)
    for binding in bindings:
        news.bound(*binding)
    news.fenced("s", epoch)
    return list(news.overdue(1, has_on_assigned=True))


@case
def failed(reason, *, failures=0, is_wrong=False):
    world = FakeWorld()
    world.is_rolled_back, world.is_lost = False, returning(False)
    process = process_in(world)
    process.served, process.runtime.failed, process.core.journal = None, (reason, ""), Fake(map=None)
    machine = Fake(node_id="n1", disk=Fake(failures=failures, is_wrong=is_wrong))
    Simulation._judge_failure(Fake(world=world), machine, process)
    return world.violations


@case
def must_outlast_a_stall(*, early_ends):
    lease = Fake(logged=Fake(early_ends=1, until_ns=FOREVER), remaining_ms=returning(500))
    replica = Fake(early_ends=early_ends, machine=Fake(params={"short_lease_ms": 500}))
    return stalls._outlasts(Fake(core=Fake(lease=lease, replica=replica, clock=Fake(now_ns=returning(0)))), 1_000)


@case
def must_refuse_a_clone(*, map_version):
    clone = Fake(links=Fake(peers=["n2"], local=Fake(known=returning(Fake(newest=5)))))
    return clones._could_refuse(Fake(node_id="n2", core=Fake(known_map=returning(Fake(newest=map_version)))), clone)


NODES = [
    Border(
        News.fenced,
        "(session_id, epoch) in self._bound",
        inside=fenced(17, ("s", 17)),
        outside=[fenced(17), fenced(18, ("s", 17)), fenced(17, ("other", 17))],
    ),
    Border(
        Simulation._judge_failure,
        "is_allowed.get(failed[0], False)",
        inside=failed("STORAGE_FAILED", failures=1),
        outside=[
            failed("STORAGE_FAILED", is_wrong=True),
            failed("STATE_DIVERGENCE", failures=1),
            *(failed(reason, failures=1) for reason in ("CLUSTER_REPLACED", "COMMITS_FORGOTTEN", "NODE_REMOVED")),
        ],
    ),
    Border(
        stalls._outlasts,
        "core.lease.logged.early_ends != core.replica.early_ends",
        quoting="It forgets its logged lease",
        inside=must_outlast_a_stall(early_ends=2),
        outside=[must_outlast_a_stall(early_ends=1)],
    ),
    Border(
        clones._could_refuse,
        "peer.core.known_map().newest >= clone.links.local.known().newest",
        quoting="whose cluster map is older",
        inside=must_refuse_a_clone(map_version=4),
        outside=[must_refuse_a_clone(map_version=5)],
    ),
]


# --- operators --------------------------------------------------------------------------------------------------------
def diverged(origins, *, differing=None):
    """Return the end of a run in which the state of node 0 is corrupted, and the operator's acts so far.

    Node N has the state that has begun at node `origins[N]`. It differs from the others, if its origin does.
    """
    world, acts = FakeWorld(), []
    wrong = [node for node, origin in enumerate(origins) if origin == 0]
    for node, origin in enumerate(origins):
        machine = Fake(node_id=node, disk=Fake(store_id=node, is_wrong=node == 0), wipe=returning(None))
        agreement = Fake(_differing=wrong if differing is None else differing)
        core = Fake(store_id=node, replica=Fake(machine=Fake(origin=origin)), agreement=agreement)
        world.processes.append(Fake(node_id=node, machine=machine, core=core))
    world.machine_list = [process.machine for process in world.processes]
    world.can_spare = lambda machines: 2 * len(machines) < len(origins)
    world.kill = world.start = acts.append
    ending = Ending(world, None, Fake(recover_from=acts.append))
    ending._recovery_bound_ms = returning(0)
    return ending, acts


@case
def not_recovered(*origins):
    ending, acts = diverged(origins)
    ending._recover_if_most_are_wrong()
    return not acts


@case
def not_wiped(*origins, differing=None):
    ending, acts = diverged(origins, differing=differing)
    ending._decide_who_is_wrong()
    return not acts


@case
def keeps_an_old_disk(*, quorum):
    machine = Fake(node_id="n1", disk=Fake(store_id=1))
    world = Fake(machine_list=[machine], maps=Fake(can_continue=lambda disks: len(disks) >= quorum))
    return RestoreFaults._choose_kept(Fake(world=world), Fake(sample=returning([]), randint=min), machine)


OPERATORS = [
    Border(
        Ending._recover_if_most_are_wrong,
        "not world.can_spare(wrong)",
        quoting="no majority agrees",
        inside=not_recovered(0, 0, 2, 3),
        outside=[not_recovered(0, 0, 2, 3, 4)],
    ),
    Border(
        Ending._recover_if_most_are_wrong,
        "len(wrong) > 1",
        quoting="count as one vote",
        inside=not_recovered(0, 0, 2),
        outside=[not_recovered(0, 1)],
    ),
    Border(
        Ending._decide_who_is_wrong,
        "stuck_with(machine)",
        quoting="Where no majority can decide",
        inside=not_wiped(0, 1, 1),
        outside=[not_wiped(0, 1, 2), not_wiped(0, 1, 1, differing=())],
    ),
    Border(
        RestoreFaults._choose_kept,
        "self.world.maps.can_continue(left)",
        quoting="before a restore",
        inside=keeps_an_old_disk(quorum=1),
        outside=[keeps_an_old_disk(quorum=2)],
    ),
]


# --- gateways ---------------------------------------------------------------------------------------------------------
@case
def keeps_its_slow_programs(change_ms):
    return with_gateway_timing(replace(quiet_plan(), change_ms=change_ms)).change_ms == change_ms


@case
def must_be_called(*, without_gate="n1", lease_since=NOW - FIRST_RENEWAL_NS, unanswered_since=5):
    """The session of a client that only listens expires at n1, whose machine was off until the time 5."""
    world = FakeWorld()
    world.kernels = Fake(without_gate=without_gate)
    client = Fake(session_id="s", habit=Habit.LISTENS, unanswered_since=unanswered_since)
    mode = Fake(tunnels=Fake(clients={"alice": client}))
    causes = Fake(_world=world, _mode=mode, _without_lease_at={"n1": lease_since}, _off_at={"n1": 5})
    Causes._excuse_lost_endpoint(causes, "s", "n1")
    return client.habit is Habit.LISTENS


@case
def moved_unasked(*, troubled):
    causes = Fake(_mode=None, _troubled=troubled, violations=[])
    causes._violation = lambda *violation: causes.violations.append(violation)
    Causes._judge_hand_over(causes, {"asked_by": None, "reason": "MIGRATION", "owner": "n1"})
    return causes.violations


@case
def still_shut(*, leaving=(), paused_until=0, troubled_at=None):
    """The gate should have opened long ago. The kernel has the client "s"."""
    process = process_in(FakeWorld(), paused_until=paused_until)
    process.served, process.machine.kernel = None, Fake(peers={"s"}, troubled_at=troubled_at)
    Gates._judge(Fake(_world=process.world, _timeout_ns=0), process, Shut(0, list(leaving)))
    return process.world.violations


RELEASE_MAX_MS = GATEWAY_LEASE_MS * 2 // 3

GATEWAYS = [
    Border(
        with_gateway_timing,
        "GATEWAY_LEASE_MS * 2 // 3",
        extremes=("0", "10**9"),
        quoting="about two thirds",
        inside=keeps_its_slow_programs(RELEASE_MAX_MS + 1),
        outside=[keeps_its_slow_programs(RELEASE_MAX_MS)],
    ),
    Border(
        Causes._excuse_lost_endpoint,
        "could_be_taken_over or could_be_renewed",
        quoting="whose session expires before it is served again",
        inside=must_be_called(),
        outside=[must_be_called(without_gate="n2"), must_be_called(lease_since=NOW - FIRST_RENEWAL_NS - 1)],
    ),
    Border(
        Causes._excuse_lost_endpoint,
        "since is not None and since <= self._off_at.get(owner, 0)",
        quoting="after a power failure",
        inside=must_be_called(),
        outside=[must_be_called(unanswered_since=6), must_be_called(unanswered_since=None)],
    ),
    Border(
        Causes._judge_hand_over,
        'event["owner"] not in self._troubled',
        inside=moved_unasked(troubled={"n1"}),
        outside=[moved_unasked(troubled={"n2"})],
    ),
    Border(
        Gates._judge,
        "now if shut.leaving else 0",
        extremes=("now", "0"),
        inside=still_shut(leaving=["s"]),
        outside=[still_shut(leaving=["gone"])],
    ),
    Border(
        Gates._judge,
        "max(life.paused_until, life.stalled_until)",
        extremes=("now", "0"),
        inside=still_shut(paused_until=NOW),
        outside=[still_shut(paused_until=NOW - 1)],
    ),
    Border(
        Gates._judge,
        "kernel.troubled_at + RETRY_NS",
        extremes=("now", "0"),
        inside=still_shut(troubled_at=NOW - RETRY_NS),
        outside=[still_shut(troubled_at=NOW - RETRY_NS - 1)],
    ),
]

BORDERS = [*NODES, *OPERATORS, *GATEWAYS]
