"""The list of expensive tests is current, and leaves quick tests for each package and each guarantee."""

import functools
import re
from pathlib import Path

import pytest

from tests.plugins.tiers import MARKED_AS_A_WHOLE, ROOT, expensive, names_of

TEST = re.compile(r"^((?:@.*\n(?:[ )].*\n)*)*)(?:async )?def (test_\w+)", re.MULTILINE)  # with its decorators
GUARANTEES = {
    "Never two owners": [
        "tests/core/test_never_two.py::test_a_paused_owner_owns_nothing_when_it_wakes_after_its_lease",
        "tests/node/handles/test_reconnect.py::test_a_reconnect_at_the_same_node_ends_the_previous_handle",
        "tests/gateway/test_clients.py::test_the_next_owner_starts_only_after_the_previous_one_has_stopped",
    ],
    "No lost writes": [
        "tests/core/test_never_two.py::test_killing_all_nodes_at_the_same_time_loses_nothing_acknowledged",
        "tests/raft/hazards/test_files.py::test_h5_nothing_is_acknowledged_before_it_is_on_disk",
    ],
    "Refuse rather than guess": [
        "tests/core/test_never_two.py::test_a_refusal_is_known_to_all_callers_until_the_majority_is_back",
    ],
    "Everything is audited": [
        "tests/node/test_node.py::test_audit_events_are_followed_from_any_number",
        "tests/audit/test_disks.py::test_the_durable_index_never_runs_ahead_of_the_disk",
    ],
}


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
        if not re.search(r"mark\.(slow|real_clock)", decorators) and not names_of(test) & expensive()
    }


def test_each_entry_of_the_list_names_a_test():
    for entry in expensive():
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


def test_the_guarantees_are_those_of_the_readme():
    assert re.findall(r"^\d\. \*\*(.+?)\.\*\*", (ROOT / "README.md").read_text(), re.MULTILINE) == list(GUARANTEES)


@pytest.mark.parametrize("guarantee", GUARANTEES)
def test_each_guarantee_has_quick_tests(guarantee):
    for test in GUARANTEES[guarantee]:
        assert test in quick_tests_in(test.partition("::")[0])
