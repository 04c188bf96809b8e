"""`pytest --costs` lists the tests that cost too much for the quick tier, as lines for tests/expensive.txt.

A test's cost is its CPU time, with that of its child processes, or half of its duration if it mostly waits. Measure on
an idle machine. The first test of a file also pays for lazy imports and shared fixtures, so read the list before you
copy from it.
"""

from __future__ import annotations

import resource
import time
from collections.abc import Generator

import pytest

COST_MAX_S = 0.5  # somewhat above the cheapest entries of the list, because costs vary from run to run
WAITING_SHARE = 0.5  # There are two processes for each CPU, so another test can use it meanwhile.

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
        help=f"List the tests that cost more than this, by default {COST_MAX_S}.",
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
        report.cost_s = max(report.cpu_s, (time.perf_counter() - begun_s) * WAITING_SHARE)
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (limit_s := config.getoption("costs")) is None:
        return
    measured = [report for reports in terminalreporter.stats.values() for report in reports if hasattr(report, "cpu_s")]
    expensive = sorted((report for report in measured if report.cost_s > limit_s), key=lambda report: -report.cost_s)
    terminalreporter.section(f"{len(expensive)} of {len(measured)} tests cost more than {limit_s:g} s")
    for report in expensive:
        terminalreporter.write_line(f"{report.cost_s:6.2f} s  (CPU {report.cpu_s:5.2f} s)  {report.nodeid}")
    terminalreporter.write_line(f"All tests took {sum(report.cpu_s for report in measured):.0f} s of CPU time.")
