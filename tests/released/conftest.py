"""Fixtures for the tests against released versions."""

import functools

import pytest

from tests.gateway.gate_rig import site  # noqa: F401
from tests.released import trees

TEST_TIMEOUT_S = 900  # Each test starts many processes one after the other, which is slow on a busy machine.


@pytest.fixture(scope="session")
def tree_of(tmp_path_factory):
    """A function that returns the source tree of a release."""

    @functools.cache
    def unpacked(release):
        return trees.unpack(release.commit, tmp_path_factory.mktemp(release.commit))

    return unpacked


def pytest_make_parametrize_id(val):
    """Name each test after the commit of its release."""
    return getattr(val, "commit", None)


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.real_clock)
    item.add_marker(pytest.mark.timeout(TEST_TIMEOUT_S))
