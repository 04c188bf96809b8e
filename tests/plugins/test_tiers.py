"""The lists of expensive and essential tests are current, and leave quick tests for each package and each guarantee."""

import functools
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.plugins.tiers import ESSENTIAL, MARKED_AS_A_WHOLE, ROOT, essential, expensive, is_expensive, names_of

TEST = re.compile(r"^((?:@.*\n(?:[ )].*\n)*)*)(?:async )?def (test_\w+)", re.MULTILINE)  # with its decorators


@functools.cache
def decorators_in(file: str) -> dict[str, str]:
    return {f"{file}::{name}": decorators for decorators, name in TEST.findall((ROOT / file).read_text())}


@functools.cache
def quick_tests_in(file: str) -> set[str]:
    if file.startswith(("tests/released/", "tests/systemd/")) or MARKED_AS_A_WHOLE.search((ROOT / file).read_text()):
        return set()
    return {
        test
        for test, decorators in decorators_in(file).items()
        if not re.search(r"mark\.(slow|real_clock)", decorators) and not is_expensive(test)
    }


def test_each_entry_of_the_lists_names_a_test():
    for entry in expensive() | essential():
        file, _, name = entry.partition("[")[0].partition("::")
        assert decorators_in(file), entry
        assert not name or f"{file}::{name}" in decorators_in(file), entry


def test_each_package_has_quick_tests():
    """They are in the folder of its name, or they import it. One package has no logic to test."""
    files = [file.relative_to(ROOT).as_posix() for file in ROOT.glob("tests/**/test_*.py")]
    quick = [file for file in files if quick_tests_in(file)]
    texts = "".join((ROOT / file).read_text() for file in quick)
    folders = {Path(file).parent.relative_to("tests") for file in quick}
    packages = {file.parent.relative_to(ROOT / "raftstore") for file in ROOT.glob("raftstore/*/__init__.py")}
    packages -= {Path("deploy")}  # the files that operators copy
    assert {Path("cli"), Path("raft")} <= packages
    assert [name for name in packages - folders if ".".join(["raftstore", *name.parts]) not in texts] == []


def test_each_guarantee_of_the_readme_has_essential_tests():
    guarantees = re.findall(r"^\d\. \*\*(.+?)\.\*\*", (ROOT / "README.md").read_text(), re.MULTILINE)
    headings = re.findall(r"^# (.+)\ntests/", ESSENTIAL.read_text(), re.MULTILINE)
    assert guarantees and headings[: len(guarantees)] == guarantees


@pytest.mark.slow
def test_plain_pytest_runs_each_essential_entry():
    """Only a collection knows the ids of the cases, and all their markers."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-n", "0"]
    listing = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert essential() - {name for nodeid in listing.splitlines() for name in names_of(nodeid)} == set()
