"""Schedules in which something happens between the release of a session and its `take`."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from jepsen_like.sim.cluster.offers import OPEN_MAX_NS
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.hosts.clients import TIMEOUTS_MS, HostLoad
from jepsen_like.sim.hosts.end_traffic import END
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.plan import HostSettings
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from raftstore.core.hand_over_messages import HAND_OVER_AGAIN_MS, OFFER_MS
from raftstore.node.serving.departures import Act
from raftstore.ownership.sweep import TTL_EXPIRED

LONG_LEASE_MS = 9_000  # A node that cannot reach its leader for a few seconds keeps its lease.
SHORT_LEASE_MS = 3_000
SLOW_RELEASE_MS = 1_500  # Meanwhile a node that is cut off notices that it has no leader.
SETTLE_MS = 3_000
SHORT_CALL_MS = 400
SHORT_TTL_MS = 1_000  # A slow release outlasts it.
RETRIES = 3


class WithLastValue(Usual):
    """Makes each `on_release` succeed, and return a value."""

    def random(self) -> float:
        return 0.5


class InAHurry(Usual):
    """Gives a call less time than a slow release takes."""

    def choice(self, seq: Any) -> Any:
        return SHORT_CALL_MS if seq is TIMEOUTS_MS else super().choice(seq)


class Stage:
    """Five nodes. The follower `owner` serves the only client, which is about to roam to the follower `taker`."""

    def __init__(self, run: ScriptedRun) -> None:
        assert isinstance(run.load, HostLoad)
        self._run, self.load = run, run.load
        self.client = self.load.clients[0]
        run.until_ready()
        self.leader = run.leader
        self.owner, self.taker, self.third, _ = run.others(self.leader)
        self.server = self.load.servers_at(self.owner)[0]
        self.server._rng = WithLastValue()
        self.load.arrive(self.server, self.client, "login", Usual())
        run.until("the client is served", lambda: bool(self.server.live_handles()))
        run.wait(300)

    def roam(self, to: Process) -> None:
        """Let the client reconnect at this node."""
        self.load.arrive(self.load.servers_at(to)[0], self.client, "reconnect", Usual())

    def until_offered(self) -> None:
        """Wait until the owner's response is on its way."""
        departures = self.owner.runtime.departures
        self._run.until("the session is offered", lambda: not departures.allows(self.client.key, Act.WRITE))

    def mute(self, process: Process) -> Callable[[], None]:
        """Delay what this node sends to the leader, and return a function that ends that."""
        return self._run.world.network.block([(process.node_id, self.leader.node_id)])

    def roam_with_a_slow_take(self) -> Callable[[], None]:
        """Let the client roam. The `take` reaches the leader only when the result is called."""
        self.roam(self.taker)
        self.until_offered()
        return self.mute(self.taker)


def plain_roam(run: ScriptedRun) -> None:
    """The client roams, and its handle returns a last value."""
    stage = Stage(run)
    stage.roam(stage.taker)
    run.wait(SETTLE_MS)


def take_after_the_keep(run: ScriptedRun) -> None:
    """The `take` is so slow that the owner has kept the session, and serves it again."""
    stage = Stage(run)
    deliver = stage.roam_with_a_slow_take()
    run.wait(OFFER_MS + 500)
    deliver()
    run.wait(SETTLE_MS)


def take_while_the_owner_is_cut_off(run: ScriptedRun) -> None:
    """The `take` comes after the owner's deadline. The owner has its lease, but cannot commit and hears nothing."""
    stage = Stage(run)
    deliver = stage.roam_with_a_slow_take()
    run.wait(20)
    heal = run.cut(stage.owner)
    run.wait(OFFER_MS + 300)
    deliver()
    run.wait(SETTLE_MS)
    heal()


def request_to_a_new_process(run: ScriptedRun) -> None:
    """The owner's node starts again elsewhere, and is asked before it can join. Its previous process still serves."""
    stage = Stage(run)
    machine = stage.owner.machine
    machine.leave_behind()
    deliver = stage.mute(stage.owner)
    run.world.start(machine)
    run.wait(1_000)
    stage.roam(stage.taker)
    run.wait(1_000)
    deliver()
    run.wait(LONG_LEASE_MS + SETTLE_MS)


def binding_during_the_offer(run: ScriptedRun) -> None:
    """The owner's program reattaches the session, because packets still arrive there."""
    stage = Stage(run)
    deliver = stage.roam_with_a_slow_take()
    node, key = stage.load.noted(stage.owner, Usual()), stage.client.key
    version, binding = stage.owner.core.replica.machine.sessions[key].state_version, stage.load.new_binding(Usual())
    run.world.steer(stage.owner, lambda: node.reattach(key, expected_version=version, binding=binding))
    run.wait(200)
    deliver()
    run.wait(SETTLE_MS)


def stop_during_the_offer(run: ScriptedRun) -> None:
    """The owner stops gracefully while the `take` is on its way."""
    stage = Stage(run)
    deliver = stage.roam_with_a_slow_take()
    run.world.stop_gracefully(stage.owner.machine, drain=False)
    run.wait(OFFER_MS - 200)
    deliver()
    run.wait(SETTLE_MS)


def taker_dies(run: ScriptedRun) -> None:
    """The node that has asked for the session dies before it can take it, and the client never returns."""
    stage = Stage(run)
    stage.roam(stage.taker)
    stage.until_offered()
    stage.client.has_left = True
    run.world.kill(stage.taker.machine)
    run.wait(OPEN_MAX_NS / MS + 500)


def owner_dies_after_its_response(run: ScriptedRun) -> None:
    """The response arrives while the taker has no leader. By the time it has one, the owner is lost."""
    stage = Stage(run)
    stage.roam(stage.taker)
    run.until("the handle has ended", lambda: not stage.server.live_handles())
    others = [process.node_id for process in run.others(stage.taker, stage.owner)]
    heal = run.world.network.block([(other, stage.taker.node_id) for other in others])
    stage.until_offered()
    run.wait(20)
    run.world.kill(stage.owner.machine)
    heal()
    run.wait(SHORT_LEASE_MS + SETTLE_MS)


def roam_during_an_end(run: ScriptedRun) -> None:
    """One node ends the session, but its operation is slow. Meanwhile the client reconnects at another one."""
    stage = Stage(run)
    stage.load.begin(END, stage.taker, stage.client, Usual(0))
    stage.until_offered()
    deliver = stage.mute(stage.taker)
    stage.roam(stage.third)
    run.wait(500)
    deliver()
    run.wait(SETTLE_MS)


def roam_in_a_hurry(run: ScriptedRun) -> None:
    """Each attempt of the client is shorter than its release, and it retries when an `attach` would be told to."""
    stage = Stage(run)
    server = stage.load.servers_at(stage.taker)[0]
    for _ in range(RETRIES):
        stage.load.arrive(server, stage.client, "reconnect", InAHurry())
        run.wait(SHORT_CALL_MS + HAND_OVER_AGAIN_MS + 300)
        if server.live_handles():
            return
    run.world.violation("open_release", f"{RETRIES} attempts have ended handles, and none has moved the session")


def end_outlasts_the_ttl(run: ScriptedRun) -> None:
    """Another node ends a session that its host renews."""
    stage = Stage(run)
    stage.load.begin(END, stage.taker, stage.client, Usual(0))
    run.wait(SLOW_RELEASE_MS + SETTLE_MS)
    record = stage.owner.core.replica.machine.sessions[stage.client.key]
    if record.reason == TTL_EXPIRED:
        run.world.violation("open_release", f"{stage.client.key} has expired during its release")


def tokens_at_one_node(run: ScriptedRun) -> None:
    """Two requests with tokens reach the same node together."""
    stage, usual = Stage(run), Usual(0)
    for _ in range(2):
        stage.load.race(stage.taker, 0, True, usual)
    run.wait(SETTLE_MS)


def reconnect_at_the_owner(run: ScriptedRun) -> None:
    """The client reconnects where it is."""
    stage = Stage(run)
    stage.roam(stage.owner)
    run.wait(SETTLE_MS)


_FIVE = replace(quiet_plan(5, lease_ttl_ms=LONG_LEASE_MS), host=HostSettings(), packets_per_s=0.1, has_values=True)
ARRIVALS = replace(_FIVE, host=HostSettings(has_on_arrival=True))
NO_CALLBACK = replace(_FIVE, releases=False)
SLOW = replace(_FIVE, host=HostSettings(release_lock_ms=SLOW_RELEASE_MS))
SLOW_ARRIVALS = replace(_FIVE, host=HostSettings(has_on_arrival=True, release_lock_ms=SLOW_RELEASE_MS))
SLOW_AND_SHORT = SLOW.with_timing(SLOW.timing | {"lease_ttl_ms": SHORT_LEASE_MS, "op_timeout_ms": 4_000})
SLOW_AND_RENEWED = replace(_FIVE, host=HostSettings(SHORT_TTL_MS, keep_alive=True, release_lock_ms=SLOW_RELEASE_MS))
HAND_OVER_SCHEDULES: dict[str, Schedule] = {
    "owner-responds-before-it-stops": Schedule(SLOW, plain_roam),
    "release-closes-early": Schedule(_FIVE, take_while_the_owner_is_cut_off),
    "take-accepted-late": Schedule(ARRIVALS, take_after_the_keep),
    "take-for-another-version": Schedule(SLOW_ARRIVALS, take_after_the_keep),
    "unjoined-process-releases": Schedule(_FIVE, request_to_a_new_process),
    "owner-voids-its-release": Schedule(_FIVE, binding_during_the_offer),
    "stop-overtakes-the-take": Schedule(NO_CALLBACK, stop_during_the_offer),
    "release-never-kept": Schedule(ARRIVALS, taker_dies),
    "take-drops-the-last-value": Schedule(_FIVE, plain_roam),
    "value-in-hand-forgotten": Schedule(SLOW_AND_SHORT, owner_dies_after_its_response),
    "value-lost-in-a-take": Schedule(NO_CALLBACK, plain_roam),
    "kicked-session-roams": Schedule(_FIVE, roam_during_an_end),
    "timed-out-call-withdraws": Schedule(SLOW_ARRIVALS, roam_in_a_hurry),
    "end-stops-renewing": Schedule(SLOW_AND_RENEWED, end_outlasts_the_ttl),
    "tokens-take-turns": Schedule(_FIVE, tokens_at_one_node),
    "take-keeps-epoch": Schedule(_FIVE, plain_roam),
    "reconnect-keeps-epoch": Schedule(_FIVE, reconnect_at_the_owner),
    "arrival-keeps-epoch": Schedule(ARRIVALS, taker_dies),
}
