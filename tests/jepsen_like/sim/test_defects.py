"""Tests of how defects are planted and removed, and of the table that says which run finds each of them."""

import builtins
import dis
import functools

import pytest

from jepsen_like.sim import patching
from jepsen_like.sim.detection.findings import FINDINGS, WORDS
from jepsen_like.sim.detection.replay import replay, replay_all, share_of
from jepsen_like.sim.mutants import MUTANTS, SUBJECTS
from jepsen_like.sim.patching import attribute, edit, several
from jepsen_like.sim.schedules import SCHEDULES
from jepsen_like.sim.schedules.script import Schedule, quiet_plan
from raftstore.host.dispatch import Dispatcher


class Base:
    def value(self):
        return 1


class Derived(Base):
    __weight = 10

    def total(self, more):
        result = super().value() * self.__weight
        return result + more


def test_no_name_stands_for_two_defects():
    assert len(MUTANTS) == sum(map(len, SUBJECTS.values()))


def test_every_defect_has_either_a_schedule_or_a_stored_seed():
    assert sorted([*SCHEDULES, *FINDINGS]) == sorted(MUTANTS)
    assert WORDS.keys() <= MUTANTS.keys()


@functools.cache
def global_names(code):
    instructions = (one for part in patching._code_in(code) for one in dis.get_instructions(part))
    return {one.argval for one in instructions if one.opname == "LOAD_GLOBAL"}


def undefined_names(function):
    """An edit that uses such a name would be found by its NameError, and not by a check."""
    return global_names(function.__code__) - function.__globals__.keys() - vars(builtins).keys()


@pytest.mark.plain
def test_every_defect_still_fits_the_source_and_leaves_nothing_behind():
    original = vars(Dispatcher)["fenced"]
    for name, plant in MUTANTS.items():
        try:
            with plant():
                assert not any(map(undefined_names, patching._edited_sources))
        except Exception as problem:
            problem.add_note(f"The defect is {name}.")
            raise
    assert vars(Dispatcher)["fenced"] is original


def test_edits_add_up_and_are_undone():
    total = Derived().total
    with several(edit(Derived.total, "+ more", "- more"), edit(Derived.total, "return", "result *= 2\nreturn"))():
        assert total(3) == 17
    assert total(3) == 13


@pytest.mark.parametrize("old", ["less", "result"])
def test_an_edit_needs_its_text_exactly_once(old):
    with pytest.raises(LookupError, match=r"Derived\.total must contain"), edit(Derived.total, old, "0")():
        pass


def test_a_compiled_function_cannot_be_edited():
    with pytest.raises(TypeError, match="uncompiled build"), edit(len, "a", "b")():
        pass


def test_an_inherited_attribute_is_removed_again():
    with attribute(Derived, "value", lambda before: lambda self: before(self) + 1)():
        assert Derived().value() == 2
    assert "value" not in vars(Derived)


def test_a_defect_takes_the_arguments_of_what_it_replaces():
    """Otherwise every call would fail, and the defect would be found without any check."""
    with (
        pytest.raises(TypeError, match="positional arguments"),
        attribute(Derived, "total", lambda _: lambda self: 0)(),
    ):
        pass


def test_consecutive_turns_cover_every_defect_once():
    names = list(MUTANTS)
    assert sorted(name for turn in range(1_001, 1_006) for name in share_of(names, turn, 5)) == sorted(names)


@pytest.mark.plain
@pytest.mark.parametrize(
    ("check", "problem"), [("leaders", "also fails without the defect"), ("bounds", "Expected a failure of leaders")]
)
def test_a_run_that_fails_for_another_reason_finds_nothing(monkeypatch, check, problem):
    always_fails = Schedule(quiet_plan(), lambda run: run.world.violation(check, "whatever the code does"))
    monkeypatch.setitem(SCHEDULES, "vote-given-twice", always_fails)
    result = replay("vote-given-twice")
    assert not result.check
    assert problem in result.problem


@pytest.mark.plain
def test_only_equal_runs_share_their_pass_without_a_defect(monkeypatch):
    directed = []

    def fails_for(run, reason):
        directed.append(reason)
        run.world.violation("leaders", reason)

    usual, other = (functools.partial(fails_for, reason=reason) for reason in ("usual reason", "other reason"))
    names = [name for name in SCHEDULES if name not in WORDS][:3]
    for name, direct in zip(names, [usual, other, usual], strict=True):
        monkeypatch.setitem(SCHEDULES, name, Schedule(quiet_plan(), direct))
        monkeypatch.setitem(MUTANTS, name, MUTANTS[name]._replace(noticed_by="leaders"))
    problems = {result.mutant: result.problem for result in replay_all(names, jobs=1)}
    assert ["other reason" in problems[name] for name in names] == [False, True, False]
    assert all("also fails without the defect" in problem for problem in problems.values())
    assert (directed.count("usual reason"), directed.count("other reason")) == (3, 2)
