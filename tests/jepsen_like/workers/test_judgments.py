"""What the opening concludes from the answers of servers, without a cluster."""

import contextlib
from dataclasses import asdict
from types import SimpleNamespace

import pytest

from jepsen_like.opening.handles.clients import Client, Proof, outcome_of
from jepsen_like.opening.handles.messages import Sight, fields_of
from jepsen_like.opening.handles.races import Racer, race
from jepsen_like.opening.handles.script import Script
from jepsen_like.opening.handles.servers import Handle, Refusal
from jepsen_like.opening.scenes import Broken, Missed, Take
from jepsen_like.rules import handles as rules
from raftstore import Binding, Reason, Session, SessionState
from raftstore.types import with_value

BEGAN_S = 100.0  # of each handle
LIVE = Sight(is_live=True, live_s=BEGAN_S + 1)
MOVED = Sight(reason="MOVED", live_s=BEGAN_S - 1, releases=1, released_s=BEGAN_S - 1)
LAPSED = Sight(reason="LEASE_LAPSED")


def session(epoch=1, value="first", version=1):
    plain = Session("o0", SessionState.ATTACHED, "n1", epoch, version, Binding("t", "udp", "there"), 7, 9_000)
    return fields_of(with_value(plain, value.encode()))


def handle(**fields):
    return {"number": 0, "began_s": BEGAN_S, "session": session(**fields)}


def refusal(reason, outcome="Rejected"):
    return Refusal(outcome, reason, reason)


class FakeServer:
    """Answers each command with what `answers` has for it."""

    def __init__(self, node, **answers):
        self.node = node
        self.is_killed = False
        self.answers = {"get": session(), "look": LIVE, **answers}

    async def ask(self, command, **_arguments):
        answer = self.answers.get(command)
        if isinstance(answer, Refusal):
            raise answer
        return asdict(answer) if isinstance(answer, Sight) else answer


class World:
    """A stage with one canary, and a client that has logged in at `home` with the value "first"."""

    async def begin(self):
        self.term = 1
        self.trials = []
        self.home = FakeServer("n1", login=handle())
        self.witness = FakeServer("n1")
        canaries = {self.witness: Handle.of(self.witness, handle())}
        stage = SimpleNamespace(canaries=canaries, new_id=lambda: "o0", nodes=self)
        script = await Script.begin(stage, Take("scene", self.record))
        self.alice = await Client.at(script, self.home, value="first")
        return self

    def client(self, _node):
        return contextlib.nullcontext(self)

    async def status(self):
        return {"term": self.term}

    def record(self, f, value):
        if f == "trial":
            self.trials.append(value)

    async def verdict_on(self, work):
        """Return "missed", or the names of the broken rules."""
        try:
            await work
        except Missed:
            assert not any(trial["broken"] for trial in self.trials)
            return "missed"
        except Broken:
            pass
        return [trial["rule"] for trial in self.trials if trial["broken"]]

    def move(self, old=MOVED, **new):
        self.home.answers["look"] = old
        return self.alice.move(Client.reconnect, FakeServer("n2", reconnect=handle(**{"epoch": 2, **new})))


@pytest.fixture
async def world():
    return await World().begin()


@pytest.mark.parametrize(
    ("change", "broken"),
    [
        ({}, []),
        ({"old": LIVE}, ["one-handle"]),
        ({"old": Sight(reason="MOVED", live_s=BEGAN_S + 0.001)}, ["one-handle"]),
        ({"epoch": 1}, ["fencing"]),
        ({"value": "other"}, ["saved-value"]),
        ({"old": LIVE, "epoch": 1}, ["one-handle", "fencing"]),
    ],
)
async def test_a_move_breaks_exactly_the_rules_that_its_answers_contradict(world, change, broken):
    assert await world.verdict_on(world.move(**change)) == broken


async def test_a_lapse_does_not_excuse_two_live_handles(world):
    world.witness.answers["look"] = LAPSED
    assert await world.verdict_on(world.move(old=LIVE)) == ["one-handle"]


@pytest.mark.parametrize(
    ("canary", "term", "verdict"),
    [
        (LIVE, 1, ["release-first"]),
        (Sight(reason="WORKER_LOST"), 1, ["release-first"]),
        (LAPSED, 1, "missed"),
        (Sight(reason=None), 1, "missed"),
        (LIVE, 2, "missed"),
    ],
)
async def test_only_a_lapse_or_an_election_excuses_an_unfinished_release(world, canary, term, verdict):
    await world.alice.plan_release(takes_s=1.0)
    world.witness.answers["look"] = canary
    world.term = term
    assert await world.verdict_on(world.move(old=Sight(reason="MOVED", releases=1))) == verdict


@pytest.mark.parametrize(
    ("answer", "allowed"),
    [
        (None, {"v20"}),
        (refusal(Reason.NO_QUORUM, "Unavailable"), {"first"}),
        (refusal(Reason.NO_QUORUM, "OutcomeUnknown"), {"first", "v20"}),
    ],
)
@pytest.mark.parametrize("value", ["first", "v20"])
async def test_the_outcome_of_a_save_decides_what_the_next_handle_may_begin_with(world, answer, allowed, value):
    world.home.answers["save"] = answer
    await outcome_of(world.alice.save())
    assert await world.verdict_on(world.move(value=value)) == ([] if value in allowed else ["saved-value"])


@pytest.mark.parametrize(
    ("answer", "old", "verdict"),
    [
        (refusal(Reason.REPLAY_DETECTED), LIVE, []),
        (refusal(Reason.REPLAY_DETECTED), MOVED, ["no-eviction"]),
        (refusal(Reason.NO_QUORUM, "Unavailable"), LIVE, "missed"),
        (handle(epoch=2), MOVED, ["proof-once"]),
    ],
)
async def test_a_replay_counts_as_refused_only_for_its_own_reason(world, answer, old, verdict):
    world.home.answers["look"] = old
    call = world.alice.reconnect(FakeServer("n2", reconnect=answer))
    judged = world.alice.require_refusal(rules.PROOF_ONCE, call, "a replay", Reason.REPLAY_DETECTED)
    assert await world.verdict_on(judged) == verdict


@pytest.mark.parametrize(
    ("second", "version_read", "verdict"),
    [
        (refusal(Reason.OWNERSHIP_CONFLICT), 1, []),
        (refusal(Reason.REPLAY_DETECTED), 1, ["one-winner"]),
        (handle(epoch=3), 1, ["one-winner"]),
        (handle(epoch=3), 5, "missed"),
        (refusal(Reason.OVERLOADED, "Unavailable"), 1, "missed"),
    ],
)
async def test_a_race_is_judged_only_if_both_calls_have_read_in_time(world, second, version_read, verdict):
    world.home.answers["look"] = MOVED
    winner = FakeServer("n2", reconnect=handle(epoch=2))
    rival = FakeServer("n3", reconnect=second, get=session(version=version_read))
    racers = [Racer(worker, Proof(counter=1)) for worker in (winner, rival)]
    assert await world.verdict_on(race(world.alice, racers, rules.ONE_HANDLE)) == verdict
