"""`pytest --costs` lists the tests that cost too much for the quick tier, as lines for tests/expensive.txt.

A test's cost is its CPU time, with that of its child processes, or its duration if that is longer. A function is
expensive if the average of its cases is. But each file keeps its cheapest function, if that costs little in all, so
that the quick tier still reaches what the file is about. The cases in tests/essential.txt are never listed.

Measure on an idle machine. The first test of a file also pays for lazy imports and shared fixtures, so read the list
before you copy from it.
"""

import resource
import time
from collections import defaultdict
from collections.abc import Generator, Mapping
from statistics import fmean

import pytest

from tests.plugins.tiers import is_essential

COST_MAX_S = 0.1  # somewhat above the cheapest entries of the list, because costs vary from run to run
SPARED_MAX_S = 0.5  # for all cases of a file's cheapest function together

BEGUN = pytest.StashKey[tuple[float, float]]()


def cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--costs",
        metavar="SECONDS",
        type=float,
        nargs="?",
        const=COST_MAX_S,
        help=f"List the tests whose cases cost more than this on average, by default {COST_MAX_S}.",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[BEGUN] = cpu_s(), time.perf_counter()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown" and BEGUN in item.stash:
        cpu_before_s, begun_s = item.stash[BEGUN]
        report.cpu_s = cpu_s() - cpu_before_s  # Attributes travel with the report to the process that prints.
        report.cost_s = max(report.cpu_s, time.perf_counter() - begun_s)
    return report


def too_expensive(costs_s: Mapping[str, float], limit_s: float) -> dict[str, float]:
    """Given the cost of each case, return the functions that do not belong in the quick tier, with their average."""
    files = defaultdict(lambda: defaultdict(list))
    for nodeid, cost_s in costs_s.items():
        if not is_essential(nodeid):
            files[nodeid.partition("::")[0]][nodeid.partition("[")[0]].append(cost_s)
    found = {}
    for functions in files.values():
        over = {name: fmean(cases) for name, cases in functions.items() if fmean(cases) > limit_s}
        total_s, cheapest = min((sum(cases), name) for name, cases in functions.items())
        if len(over) == len(functions) and total_s <= SPARED_MAX_S:
            del over[cheapest]
        found |= over
    return found


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (limit_s := config.getoption("costs")) is None:
        return
    measured = [report for reports in terminalreporter.stats.values() for report in reports if hasattr(report, "cpu_s")]
    expensive = too_expensive({report.nodeid: report.cost_s for report in measured}, limit_s)
    terminalreporter.section(f"{len(expensive)} test functions cost more than {limit_s:g} s for each case")
    for name in sorted(expensive, key=expensive.get, reverse=True):
        terminalreporter.write_line(f"{expensive[name]:6.2f} s  {name}")
    cpu_time_s = sum(report.cpu_s for report in measured)
    terminalreporter.write_line(f"All {len(measured)} tests took {cpu_time_s:.0f} s of CPU time.")
