"""Schedules in which a client's address changes, and its handle records that."""

from dataclasses import replace

from jepsen_like.sim.hosts.writes import HandleWriter
from jepsen_like.sim.plans.plan import HostSettings
from jepsen_like.sim.schedules.hand_overs import ARRIVALS, SETTLE_MS, SLOW, Stage
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual

IN_FLIGHT_MS = 300  # longer than a release, and shorter than the owner waits for a write


class Rebinding(Stage):
    """The owner's server also writes through the client's first handle."""

    def __init__(self, run: ScriptedRun) -> None:
        super().__init__(run)
        [handle] = self.server.live_handles()
        self._writer = HandleWriter(run.world, self.server, handle, Usual(0))

    def call(self, *names: str) -> None:
        """Start these methods of `HandleWriter` in one step."""
        loop = self.server.loop
        for name in names:
            loop.run(loop.create_task, getattr(self._writer, name)())


def lone_rebind(run: ScriptedRun) -> None:
    """Nothing else happens to the client."""
    Rebinding(run).call("rebind")
    run.wait(SETTLE_MS)


def roam_after_a_burst(run: ScriptedRun) -> None:
    """A save waits between two rebinds. The client roams when all have returned."""
    stage = Rebinding(run)
    stage.call("rebind", "save_once", "rebind")
    run.wait(IN_FLIGHT_MS)
    stage.roam(stage.taker)
    run.wait(SETTLE_MS)


def roam_during_a_rebind(run: ScriptedRun) -> None:
    """The client roams while a rebind is on its way to the leader."""
    stage = Rebinding(run)
    deliver = stage.mute(stage.owner)
    stage.call("rebind")
    stage.roam(stage.taker)
    run.wait(IN_FLIGHT_MS)
    deliver()
    run.wait(SETTLE_MS)


def rebind_during_the_release(run: ScriptedRun) -> None:
    """A packet from a new address arrives while a slow `on_release` is running."""
    stage = Rebinding(run)
    stage.roam(stage.taker)
    run.wait(IN_FLIGHT_MS)
    stage.call("rebind")
    run.wait(SETTLE_MS)


_PLAIN = replace(ARRIVALS, host=HostSettings())
REBIND_SCHEDULES: dict[str, Schedule] = {
    "rebind-ends-its-handle": Schedule(_PLAIN, lone_rebind),
    "ended-handle-rebinds": Schedule(SLOW, rebind_during_the_release),
    "rebind-swallows-a-save": Schedule(_PLAIN, roam_after_a_burst),
    "rebind-beats-a-reconnect": Schedule(_PLAIN, roam_during_a_rebind),
    "rebind-follows-the-offer": Schedule(_PLAIN, roam_during_a_rebind),
    "new-binding-is-foreign": Schedule(_PLAIN, roam_after_a_burst),
}
