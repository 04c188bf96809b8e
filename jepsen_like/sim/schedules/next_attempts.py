"""Schedules in which a call's operation comes too late, and the session changes before the call asks again."""

from collections.abc import Callable
from random import Random

from jepsen_like.sim.hosts.end_traffic import END
from jepsen_like.sim.schedules.hand_overs import ARRIVALS, SETTLE_MS, Stage
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual

LEASE_MS = 6_000  # The caller keeps its lease while its operation is slow, and its call outlasts the owner's lease.


class WithToken(Usual):
    """Makes a reconnect use a token instead of a counter."""

    def random(self) -> float:
        return 0.4


class LateCall(Stage):
    """The owner has released the session for the taker's call, has kept it with a last value, and serves it again.

    `begin` starts that call. Later releases have no last value, so none hides an outdated one.
    """

    def __init__(self, run: ScriptedRun, begin: Callable[[Stage], None]) -> None:
        super().__init__(run)
        begin(self)
        self.until_offered()
        self._deliver = self.mute(self.taker)
        run.until("the owner serves the client again", lambda: bool(self.server.live_handles()))
        self.server._rng = Usual()

    def save(self) -> None:
        """Let the owner's new handle save a value."""
        outcomes: list[str] = []
        self.load.begin("save", self.owner, self.client, Usual(0), lambda outcome, _: outcomes.append(outcome))
        self._run.until("the save is acknowledged", lambda: outcomes == ["ok"])

    def connect_at_the_owner(self, way: str, rng: Random) -> None:
        """Let the client log in or reconnect at the owner."""
        [previous] = self.server.live_handles()
        self.load.arrive(self.server, self.client, way, rng)
        self._run.until("it has its next handle", lambda: self.server.live_handles() not in ([], [previous]))

    def finish(self) -> None:
        """Let the operation reach the leader, which rejects it, and wait for the rest of the call."""
        if self.client.calls != 1:
            self._run.world.violation("schedule", "the call has ended before its second attempt")
        self._deliver()
        self._run.until("the call returns", lambda: not self.client.calls)
        self._run.wait(SETTLE_MS)


def _roam(stage: Stage) -> None:
    stage.roam(stage.taker)


def _end(stage: Stage) -> None:
    stage.load.begin(END, stage.taker, stage.client, Usual(0))


def save_before_the_next_release(run: ScriptedRun) -> None:
    """The owner's new handle saves, and the owner releases the session again."""
    call = LateCall(run, _roam)
    call.save()
    call.finish()


def save_before_the_owner_dies(run: ScriptedRun) -> None:
    """The owner's new handle saves, and the call then takes the session without a release."""
    call = LateCall(run, _roam)
    call.save()
    run.world.kill(call.owner.machine)
    call.finish()


def login_before_the_next_take(run: ScriptedRun) -> None:
    """The life that the reconnect has verified is replaced."""
    call = LateCall(run, _roam)
    call.connect_at_the_owner("login", Usual())
    call.finish()


def login_before_the_next_end(run: ScriptedRun) -> None:
    """The life that `end` has found is replaced."""
    call = LateCall(run, _end)
    call.connect_at_the_owner("login", Usual())
    call.finish()


def token_before_the_next_take(run: ScriptedRun) -> None:
    """A newer request of the client wins at the owner. It has a token, so the call's counter stays unspent."""
    call = LateCall(run, _roam)
    call.connect_at_the_owner("reconnect", WithToken())
    call.finish()


_PLAN = ARRIVALS.with_timing(ARRIVALS.timing | {"lease_ttl_ms": LEASE_MS})
NEXT_ATTEMPT_SCHEDULES: dict[str, Schedule] = {
    "earlier-last-value-stored": Schedule(_PLAN, save_before_the_next_release),
    "earlier-last-value-outlives-its-owner": Schedule(_PLAN, save_before_the_owner_dies),
    "next-take-enters-a-later-life": Schedule(_PLAN, login_before_the_next_take),
    "next-end-hits-a-later-life": Schedule(_PLAN, login_before_the_next_end),
    "next-take-forgets-its-race": Schedule(_PLAN, token_before_the_next_take),
}
