import os

import pytest

from tests.systemd.machines import Network
from tests.systemd.old_vpn import office  # noqa: F401

JOURNAL_LINES = 60


@pytest.fixture(scope="session", autouse=True)
def started_by_the_script():
    if "RAFTSTORE_MACHINE_ROOT" not in os.environ:
        pytest.fail("These tests mount file systems and boot containers. Start them with tests/systemd/run.")


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.real_clock)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Show the end of each machine's journal if a test fails."""
    report = yield
    if report.failed and report.when != "teardown":
        for network in (value for value in item.funcargs.values() if isinstance(value, Network)):
            for machine in (machine for machine in network.machines.values() if machine.is_on):
                journal = machine.attempt(f"journalctl --lines {JOURNAL_LINES}").stdout
                report.sections.append((f"the journal of {machine.name}", journal))
    return report
