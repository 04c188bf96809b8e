"""Fixtures for the tests against released versions.

Against **every release,** these tests check what it has stored:

- **Data.** Current nodes read all of it, even after `kill -9`, and raise a protocol level that they do not serve.
- **Certificates.** Each certificate with a role has the same permissions as before.
- **Configuration.** Its `cluster.conf` still loads.

Against **the last release,** they also check:

- **Surface.** Each documented Python name, argument, command, flag, JSON key, exit status, route, key in `cluster.conf`
  and metric still exists, unless the changelog announces its loss (`changelog.py`).
- **Rolling upgrade.** Nodes and WireGuard gateways are replaced one by one under load, and the nodes are rolled back.
  Nothing is lost.
- **Callers.** The released command line and `Client` get from new nodes what they get from old ones.
- **Workers.** The released `WorkerHost` works with a new node, and the reverse. Clients that roam between workers of
  both releases during an upgrade lose no value, and keep their deadlines.
- **Roaming.** Clients move both ways between new and released nodes, under a leader of either version. A replay evicts
  nobody.
- **A forgotten hold.** Its nodes keep serving beside an upgraded one while a member is held at level 4.

**The next release** is a copy of this checkout with a later level, format or field.
"""

import functools

import pytest

from tests.gateway.gate_rig import site  # noqa: F401
from tests.released import trees
from tests.released.gateway_cluster import network  # noqa: F401
from tests.released.releases import LAST_RELEASE

TEST_TIMEOUT_S = 900  # Each test starts many processes one after the other, which is slow on a busy machine.


@pytest.fixture(scope="session")
def tree_of(tmp_path_factory):
    """A function that returns the source tree of a release."""

    @functools.cache
    def unpacked(release):
        return trees.unpack(release.commit, tmp_path_factory.mktemp(release.commit))

    return unpacked


@pytest.fixture(scope="session")
def last_release(tree_of):
    """The source tree of the last release."""
    return tree_of(LAST_RELEASE)


def pytest_make_parametrize_id(val):
    """Name each test after the commit of its release."""
    return getattr(val, "commit", None)


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.real_clock)
    item.add_marker(pytest.mark.timeout(TEST_TIMEOUT_S))
