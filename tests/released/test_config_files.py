"""A `cluster.conf` is stored data, so what any release has accepted in it still loads."""

import pytest

from tests.released.names import config_facts
from tests.released.releases import RELEASES
from tests.released.trees import PRESENT

SETTINGS_MIN = 50  # Each release's example shows more values than this.
REFUSED_WITH_A_STEP = "tcp-insecure:"  # To ignore this value would change who may call the API.


def accepted(tree, released):
    return {fact[1:] for fact in config_facts(tree, released) if fact[-1].startswith("may be ")}


@pytest.mark.parametrize("release", RELEASES)
def test_each_value_of_the_released_example_is_accepted(release, tree_of):
    released = tree_of(release)
    before = accepted(released, released)
    assert len(before) > SETTINGS_MIN
    refused = before - accepted(PRESENT, released)
    assert {(key, value) for key, value in refused if REFUSED_WITH_A_STEP not in value} == set()
