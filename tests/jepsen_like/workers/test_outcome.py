"""From the journals of workers to a verdict, without a cluster."""

import contextlib
import random
from pathlib import Path
from typing import Any

import pytest

from jepsen_like import history
from jepsen_like.history import Event
from jepsen_like.opening.scenes import Broken, Take, announce
from jepsen_like.rules.handles import HANDLE_RULES, SURVIVOR, TWO_HANDLES
from jepsen_like.workers.command import conclude, replay_command
from jepsen_like.workers.outcome import judge, operations
from jepsen_like.workers.program import Journal
from jepsen_like.workers.schedule import KINDS, next_round
from raftstore import OutcomeUnknown, Reason, Rejected, Unavailable

LIFE = 7


class Story:
    """The history of one session, which the worker "old" has logged in with the value "first"."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.end(self.call("old", "login", life=None, writes="first"), "ok", **self.handle("old-1", 1, "first"))

    def note(self, worker: str, kind: str, f: str, /, **fields: Any) -> Event:
        event = {"time": len(self.events), "type": kind, "process": worker, "f": f, "key": "s0", "value": fields}
        self.events.append(event)
        return event

    def call(self, worker: str, f: str, **arguments: Any) -> Event:
        return self.note(worker, "invoke", f, call=len(self.events), **arguments)

    def end(self, call: Event, kind: str, **results: Any) -> None:
        self.note(call["process"], kind, call["f"], **{**call["value"], **results})

    def handle(self, name: str, version: int, reads: str) -> dict[str, Any]:
        seen = len(self.events)
        return {"life": LIFE, "handle": name, "version": version, "reads": reads, "seen": seen, "is_live": True}

    def save(self, value: str) -> Event:
        return self.call("old", "save", life=LIFE, handle="old-1", writes=value)

    def arrive(self, reads: str) -> None:
        self.note("new", "ok", "arrival", **self.handle("new-1", 2, reads))

    def get(self, reads: str) -> None:
        self.end(self.call("new", "get"), "ok", life=LIFE, reads=reads)

    def reconnect(self, reads: str, writes: str | None = None, expects: str | None = None) -> None:
        call = self.call("new", "reconnect", life=LIFE, writes=writes, expects=expects)
        self.end(call, "ok", **self.handle("new-2", 3, reads))

    @property
    def is_convicted(self) -> bool:
        return judge(self.events).valid is False


def whole_run(*, arrives_with: str = "second", saves_during_stop: bool = True) -> Story:
    """Return a run with every kind of call and fault, in which a reload hands the session on."""
    story = Story()
    for kind in KINDS:
        story.note("nemesis", "info", "fault", kind=kind)
        story.note("nemesis", "info", "heal", kind=kind)
    save = story.save("second")
    if not saves_during_stop:
        story.end(save, "ok")
    story.note("old", "info", "stop")
    story.arrive(arrives_with)
    if saves_during_stop:
        story.end(save, "ok")
    story.end(story.call("new", "rebind", life=LIFE, handle="new-1"), "ok")
    story.note("new", "info", "release", life=LIFE, handle="new-1", writes="last")
    story.reconnect("last")
    story.get("last")
    story.end(story.call("new", "end"), "ok", had_session=True)
    return story


def test_a_run_with_every_call_and_fault_passes() -> None:
    assert judge(whole_run().events).valid is True


def test_an_arrival_that_misses_a_save_is_convicted() -> None:
    verdict = judge(whole_run(arrives_with="first").events)
    assert verdict.valid is False
    assert "write 'second' of handle old-1" in verdict.errors[0]


def test_a_handle_that_outlives_the_start_of_the_next_one_fails_the_run() -> None:
    story = whole_run()
    story.call("old", "save", life=LIFE, handle="old-1", writes="late", live_at=len(story.events) - 2)
    assert [kind.what for kind in judge(story.events).kinds] == [TWO_HANDLES]


def test_a_handle_that_outlives_an_end_fails_the_run() -> None:
    story = whole_run()
    story.note("new", "info", "last live", life=LIFE, handle="new-2", live_at=len(story.events))
    assert [kind.what for kind in judge(story.events).kinds] == [SURVIVOR]


def test_an_obstacle_prevents_a_pass_but_hides_no_violation() -> None:
    assert judge(whole_run().events, "a worker exited").errors == ["a worker exited"]
    assert judge(whole_run(arrives_with="first").events, "a worker exited").valid is False


@pytest.mark.parametrize("missing", ["save", "rebind", "get", "arrival", "reconnect", "end", *KINDS])
def test_a_run_without_some_call_or_fault_does_not_pass(missing: str) -> None:
    events = [event for event in whole_run().events if missing not in (event["f"], event["value"].get("kind"))]
    verdict = judge(events)
    assert verdict.valid is not True
    assert missing in verdict.why.partition(": ")[2].split(", ")


def test_a_run_whose_reloads_interrupt_no_save_does_not_pass() -> None:
    verdict = judge(whole_run(saves_during_stop=False).events)
    assert verdict.valid == "unknown"
    assert verdict.why == "the run had none of these: arrival after a reload during a save"


@pytest.mark.parametrize(
    ("outcome", "allowed"),
    [("ok", {"second"}), ("fail", {"first"}), ("info", {"first", "second"}), ("killed", {"first", "second"})],
)
@pytest.mark.parametrize("reader", ["arrive", "get", "reconnect"])
@pytest.mark.parametrize("seen", ["first", "second"])
def test_the_outcome_of_a_save_decides_what_may_be_read(
    outcome: str, allowed: set[str], reader: str, seen: str
) -> None:
    story = Story()
    save = story.save("second")
    if outcome != "killed":
        story.end(save, outcome)
    getattr(story, reader)(seen)
    assert story.is_convicted == (seen not in allowed)


def test_a_killed_workers_save_must_not_take_effect_under_the_next_handle() -> None:
    story = Story()
    story.save("second")
    story.arrive("first")
    assert not story.is_convicted
    story.get("second")
    assert story.is_convicted


@pytest.mark.parametrize("seen", ["first", "replaced"])
def test_a_reconnect_with_a_value_is_a_write(seen: str) -> None:
    story = Story()
    story.reconnect("replaced", writes="replaced")
    story.get(seen)
    assert story.is_convicted == (seen == "first")


def test_a_reconnect_with_a_value_must_not_begin_with_the_old_one() -> None:
    story = Story()
    story.reconnect("first", writes="replaced")
    assert story.is_convicted


@pytest.mark.parametrize("writes", [None, "replaced"])
@pytest.mark.parametrize("expects", ["first", "second"])
def test_a_reconnect_if_unchanged_succeeds_only_on_the_verified_value(writes: str | None, expects: str) -> None:
    story = Story()
    story.end(story.save("second"), "ok")
    story.reconnect(writes or "second", writes, expects)
    assert story.is_convicted == (expects == "first")


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (None, "ok"),
        (Rejected(Reason.OWNERSHIP_CONFLICT), "fail"),
        (Unavailable(Reason.NODE_STOPPING), "fail"),
        (OutcomeUnknown("n1:1:1"), "info"),
    ],
)
def test_the_journal_has_a_call_before_it_is_made_and_then_its_outcome(
    tmp_path: Path, error: Exception | None, outcome: str
) -> None:
    path = tmp_path / "a0.jsonl"
    arguments = {"life": LIFE, "handle": "a0-1", "writes": "second"}
    with history.Writer(path) as writer, Journal(writer, "a0", "n1").call("save", "s0", **arguments):
        (if_killed_now,) = operations(history.Reader(path))
        if error is not None:
            raise error
    (write,) = operations(history.Reader(path))
    assert (if_killed_now.value, if_killed_now.outcome) == ("second", "info")
    assert (write.value, write.outcome) == ("second", outcome)


def test_each_round_has_every_kind_of_fault_and_follows_from_the_seed() -> None:
    rounds = [next_round(random.Random(seed)) for seed in (1, 1, 2)]
    assert rounds[0] == rounds[1] != rounds[2]
    assert all({fault.kind for fault in faults} == set(KINDS) for faults in rounds)


def opening(*, broken: str = "", untried: str = "") -> list[Event]:
    """Return the events of an opening that has tried each rule once."""
    events: list[Event] = []

    def record(f: str, value: dict[str, Any]) -> None:
        events.append({"time": 0, "type": "info", "process": "opening", "f": f, "key": None, "value": value})

    announce([], {}, record)
    take = Take("scene", record)
    take.step("a call and its answer")
    for rule in HANDLE_RULES:
        if rule.name != untried:
            with contextlib.suppress(Broken):
                take.judge(rule, rule.name != broken, "what is wrong")
    return events


@pytest.fixture
def concluded(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    """Return the exit status for a history, and the printed lines."""
    return lambda events: (conclude(events, "", tmp_path), capsys.readouterr().out.splitlines())


def row(lines: list[str], rule: str) -> str:
    (found,) = (line for line in lines if line.startswith(f"{rule} "))
    return found


def test_the_stored_table_is_the_one_above_the_final_line(concluded, tmp_path: Path) -> None:
    status, lines = concluded([*opening(), *whole_run().events])
    table = (tmp_path / "rules.txt").read_text().splitlines()
    assert (status, len(table)) == (0, 1 + len(HANDLE_RULES))
    assert lines[-len(table) - 1 :] == [*table, f"PASS: {tmp_path}"]


def test_a_broken_rule_fails_the_run_with_its_steps(concluded) -> None:
    status, lines = concluded(opening(broken="veto"))
    assert status == 1
    assert lines[0].startswith("1 x broken rule: A session stays where it is")
    assert lines[1] == "  what is wrong"
    assert lines[2].endswith("a call and its answer")
    assert row(lines, "veto").endswith("BROKEN")


def test_a_rule_without_an_occasion_makes_the_run_unknown(concluded) -> None:
    status, lines = concluded([*opening(untried="veto"), *whole_run().events])
    assert status == 2
    assert "Incomplete: these rules had no occasion: veto" in lines


def test_the_opening_covers_nothing_for_the_random_faults(concluded) -> None:
    status, lines = concluded(opening())
    assert status == 2
    assert lines[0].startswith("Covered: 0 x login, 0 x reconnect, 0 x save")


def test_a_run_without_an_opening_passes_but_calls_no_rule_held(concluded) -> None:
    status, lines = concluded(whole_run().events)
    assert status == 0
    assert not any(line.endswith("held") for line in lines)


def test_an_error_under_random_faults_names_its_rule(concluded) -> None:
    status, lines = concluded([*opening(), *whole_run(arrives_with="first").events])
    assert status == 1
    assert "BROKEN" in row(lines, "saved-value")


def test_a_pass_claims_nothing_about_ends_that_met_no_handle(concluded) -> None:
    events = whole_run().events
    claim = "No handle was seen live after end had returned for its life."
    assert claim in concluded(events)[1]
    of_another_session = [{**event, "key": "s1"} if event["f"] == "end" else event for event in events]
    assert claim not in concluded(of_another_session)[1]


def test_the_replay_command_keeps_the_options_that_change_the_run() -> None:
    plain = "python -m jepsen_like workers --time-limit 10 --seed 7"
    assert replay_command(10.0, 7, opening=True, defect=None) == plain
    assert (
        replay_command(10.0, 7, opening=False, defect="veto-ignored") == f"{plain} --no-opening --defect veto-ignored"
    )
