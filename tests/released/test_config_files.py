"""A `cluster.conf` is stored data, so what any release has accepted in it still loads, except for two values."""

import re

import pytest

from tests.released.names import config_facts
from tests.released.releases import RELEASES
from tests.released.trees import PRESENT

SETTINGS_MIN = 50  # Each release's example shows more values than this.
# A removed key is ignored, but a removed value is refused. The error says what to write instead.
REMOVED_VALUES = re.compile(r'node\.api may be "tcp-insecure:.*|timing\.loop_stall_max_ms may be 50')


def accepted(tree, released):
    return {" ".join(fact[1:]) for fact in config_facts(tree, released) if fact[-1].startswith("may be ")}


@pytest.mark.parametrize("release", RELEASES)
def test_each_value_of_the_released_example_is_accepted(release, tree_of):
    released = tree_of(release)
    before = accepted(released, released)
    assert len(before) > SETTINGS_MIN
    refused = before - accepted(PRESENT, released)
    assert {setting for setting in refused if not REMOVED_VALUES.fullmatch(setting)} == set()
