"""Provides real nodes for the tests in this directory, and shows their logs when a test fails."""

from collections.abc import Generator, Iterator

import pytest

from tests.integration.real_cluster import RealCluster


@pytest.fixture(scope="module")
def shared() -> Iterator[RealCluster]:
    """Three running nodes, which the tests of one file share."""
    with RealCluster() as real:
        yield real


@pytest.fixture
def cluster(shared: RealCluster) -> RealCluster:
    """The shared nodes, all running and serving, whatever an earlier test left behind."""
    shared.heal()
    return shared


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the tails of the nodes' logs to the report of a failed test."""
    report = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            if isinstance(value, RealCluster):
                report.sections += [(f"log of {n}", value.log(n)[-6_000:]) for n in value.node_ids]
    return report
