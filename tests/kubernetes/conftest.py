import os

import pytest

from tests.kubernetes.cluster import Cluster


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    if "RAFTSTORE_KUBERNETES" not in os.environ:
        pytest.fail("These tests need a Kubernetes of their own. Start them with tests/kubernetes/run.")
    return Cluster(tmp_path_factory.mktemp("home"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Show the pods and their logs if a test fails."""
    report = yield
    if report.failed and "cluster" in item.funcargs:
        report.sections.append(("Kubernetes", item.funcargs["cluster"].describe()))
    return report
