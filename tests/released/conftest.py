"""Fixtures for the tests against released versions.

These tests check that the following holds:

- **Surface.** No Python name, argument, command, flag, JSON key, exit status, route, key in `cluster.conf` or metric
  has been removed.
- **Data.** Current nodes read everything that the release stored, even after `kill -9`.
- **Later data.** The release refuses data of a later format, and leaves it untouched.
- **Next release.** `snapshot save` backs up a copy of this checkout that has a later level, format or field.
- **Certificates.** Each certificate has the same permissions as before.
- **Rolling upgrade.** Nodes and WireGuard gateways are replaced one by one under load, the level is raised or a node is
  rolled back, and nothing is lost.
- **Callers.** The released command line and `Client` get from new nodes what they get from old ones.
- **Workers.** The released `WorkerHost` works with a new node and the reverse, and each release opens what the other
  has stored.
- **Roaming.** Clients move both ways between new nodes and those of 0.6.0 or later, under a leader of either version. A
  replay evicts nobody.
"""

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
