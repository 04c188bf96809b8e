"""Decides which tests are quick, and runs only those unless more are asked for.

A test is slow if it has the marker `slow` or `real_clock`, or if tests/expensive.txt lists it. Plain `pytest` leaves
those out. It runs them if files or folders are named, or if `-m` or `--part` selects them. So `pytest tests` runs all,
and `pytest -m slow` runs the rest.

tests/essential.txt outranks the other list, so that each promise keeps a few quick cases whatever they cost.
"""

import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
EXPENSIVE = ROOT / "tests" / "expensive.txt"
ESSENTIAL = ROOT / "tests" / "essential.txt"

MARKED_AS_A_WHOLE = re.compile(r"^pytestmark = \[?pytest\.mark\.(slow|real_clock)\b", re.MULTILINE)


def entries_of(file: Path) -> frozenset[str]:
    """Read a list of tests. Each entry is a file, a test function, or one case of it."""
    return frozenset(line for line in file.read_text().splitlines() if line and not line.startswith("#"))


@functools.cache
def expensive() -> frozenset[str]:
    return entries_of(EXPENSIVE)


@functools.cache
def essential() -> frozenset[str]:
    return entries_of(ESSENTIAL)


def is_essential(nodeid: str) -> bool:
    return bool(names_of(nodeid) & essential())


def is_expensive(nodeid: str) -> bool:
    return bool(names_of(nodeid) & expensive()) and not is_essential(nodeid)


def names_of(nodeid: str) -> set[str]:
    """The entries that would include this test."""
    return {nodeid.partition("::")[0], nodeid.partition("[")[0], nodeid}


def names_nothing(config: pytest.Config) -> bool:
    return config.args_source is not pytest.Config.ArgsSource.ARGS


def leaves_out_slow(config: pytest.Config) -> bool:
    return names_nothing(config) and not config.getoption("markexpr") and not config.getoption("part")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip importing a file if none of its tests would run, because every process imports every collected file."""
    if leaves_out_slow(config) and collection_path.match("test_*.py"):
        file = collection_path.relative_to(ROOT).as_posix()
        is_listed = file in expensive() and not any(file in names_of(entry) for entry in essential())
        return is_listed or bool(MARKED_AS_A_WHOLE.search(collection_path.read_text())) or None
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("real_clock") or is_expensive(item.nodeid):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if leaves_out_slow(config):
        items[:] = [item for item in items if not item.get_closest_marker("slow")]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if leaves_out_slow(config):
        terminalreporter.write_line("Slow tests were left out. `pytest -m slow` runs them, `pytest tests` runs all.")
