"""The real steps are well formed, and together they run every test."""

import re
import subprocess
from collections import Counter

import pytest
import yaml

from checks import change, deep, machine, release
from checks.source import is_ignored
from tests.plugins import parts
from tests.plugins.tiers import ROOT

STEPS = {step.name: step for step in release.STEPS}
KINDS_OF_TESTS = [set(), {"slow"}, {"slow", "variant"}, {"slow", "real_clock"}]


def depends_on(name, file):
    step = STEPS[name]
    return not is_ignored(file, step.ignores) or any(depends_on(needed, file) for needed in step.needs)


@pytest.mark.parametrize("script", [change, deep, release])
def test_steps_need_only_earlier_ones(script):
    earlier = set()
    for step in script.STEPS:
        assert step.name not in earlier
        assert set(step.needs) <= earlier
        earlier.add(step.name)


def test_the_scripts_are_valid_bash():
    for step in STEPS.values():
        assert subprocess.run(["bash", "-n", "-c", step.script]).returncode == 0, step.name


def test_a_release_requires_both_sets_and_builds_for_its_commit():
    assert {step.name for step in change.STEPS + deep.STEPS} < STEPS.keys()
    assert all(step.is_per_commit for step in STEPS.values() if "$out/dist" in step.script)


def test_a_step_that_another_script_needs_is_reproducible():
    """A script does not know the others' steps, so it could not void their results."""
    for script in (change, deep):
        needed = {name for step in STEPS.values() if step not in script.STEPS for name in step.needs}
        assert [step.name for step in script.STEPS if step.name in needed and not step.is_reproducible] == []


def test_every_test_belongs_to_a_part():
    """Whatever its markers are. A new folder needs an entry in tests/plugins/parts.py."""
    collected = {part: set(parts.files_of(part)) for part in parts.PARTS}
    for file in parts.all_files():
        for markers in KINDS_OF_TESTS:
            part = parts.part_of(f"{file}::test_anything", markers)
            assert file in collected.get(part, ()), f"neither .ci/run nor .ci/deep runs all tests of {file}"
    assert parts.part_of("tests/new/test_new.py::test_anything", {"real_clock"}) is None
    assert list(ROOT.glob("tests/**/*_test.py")) == []  # pytest would collect these too, but no part does.


@pytest.mark.parametrize(
    ("markers", "cases", "expected"),
    [
        (set(), 10, {parts.QUICK: 10}),
        ({"slow"}, 3, {parts.VIRTUAL_CLOCK: 3}),
        ({"slow"}, 4, {parts.VIRTUAL_CLOCK: 2, parts.VARIANTS: 2}),
        ({"slow"}, 30, {parts.VIRTUAL_CLOCK: 10, parts.VARIANTS: 20}),
        ({"slow", "real_clock"}, 10, {"store-tests": 10}),
    ],
)
def test_only_a_large_table_on_the_virtual_clock_has_variants(markers, cases, expected):
    table = {f"tests/node/test_any.py::test_table[{number}]": markers for number in range(cases)}
    division = parts.divide(table)
    assert Counter(division.values()) == expected
    assert parts.divide(dict(reversed(table.items()))) == division


def test_every_part_has_a_step():
    scripts = {step.name: step.script for step in change.STEPS + deep.STEPS}
    assert scripts[parts.QUICK].endswith("\ntests")
    assert [part for part in parts.PARTS if f"--part {part}" not in scripts.get(part, "")] == [parts.QUICK]


def test_a_part_depends_on_its_tests_and_on_the_product():
    for part in parts.PARTS:
        inputs = [*parts.files_of(part), "tests/conftest.py", "raftstore/types.py", ".ci/constraints.txt", "new-file"]
        assert [file for file in inputs if not depends_on(part, file)] == [], part


@pytest.mark.parametrize("name", ["kernel-tests", "kernel-floating", "kernel-balanced"])
def test_a_corrected_page_or_checker_does_not_repeat_qemu(name):
    assert not depends_on(name, "docs/run/hook.md")
    assert not depends_on(name, "jepsen_like/checkers/handles.py")
    assert not depends_on(name, "jepsen_like/sim/hosts/arrival_watch.py")
    assert depends_on(name, "jepsen_like/tunnel/watch.py")
    assert depends_on(name, "raftstore/gate/gate.py")


def test_the_real_clock_has_each_guarantee_and_the_machine_to_itself():
    guarantees = re.findall(r"^\d\. \*\*(.+?)\*\*", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert guarantees
    assert [each for each in guarantees if each not in (ROOT / parts.LIST).read_text()] == []
    assert not any(STEPS[name].shares_machine for name in ["demo", parts.REAL_CLOCK, *parts.ON_THE_REAL_CLOCK])


def test_contributing_says_when_to_run_each_deep_step():
    text = (ROOT / "CONTRIBUTING.md").read_text()
    preparations = {name for step in deep.STEPS for name in step.needs}
    assert [step.name for step in deep.STEPS if step.name not in preparations and f"`{step.name}`" not in text] == []


@pytest.mark.parametrize("program", ["/no/such/python", "/bin/true"])
def test_nothing_else_stands_in_for_the_newest_python(program, monkeypatch):
    monkeypatch.setattr(machine, "NEWEST_PYTHON", program)
    assert program in machine.newest_python()
    assert f"3.14 or {machine.NEWEST}" in (ROOT / "README.md").read_text()
    assert f"python install {machine.NEWEST}" in (ROOT / ".github/workflows/nightly.yml").read_text()


def test_the_jobs_of_the_workflow_share_out_all_steps():
    workflow = yaml.safe_load((ROOT / ".github/workflows/change.yml").read_text())
    *named, rest = workflow["jobs"]["run"]["strategy"]["matrix"]["steps"]
    names = " ".join(named).split()
    assert rest.split() == [word for name in names for word in ("--without", name)]
    assert set(names) < {step.name for step in change.STEPS}
