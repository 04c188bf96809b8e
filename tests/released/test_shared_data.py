"""Everything that a shared cluster of a release has stored can be opened."""

import pytest

from tests.released.opening import write_and_open
from tests.released.releases import ENDINGS, LAST_TO_SERVE_AT_LEVEL_4


@pytest.mark.parametrize(("release", "kill"), ENDINGS)
def test_all_data_is_present(release, kill, tree_of):
    write_and_open(release, tree_of(release), "--nodes", 3, kill=kill)


@pytest.mark.parametrize("kill", [False, True], ids=["stopped", "killed"])
def test_all_data_is_present_after_a_hold_at_level_4(kill, tree_of):
    release = LAST_TO_SERVE_AT_LEVEL_4
    write_and_open(release, tree_of(release), "--nodes", 3, kill=kill, hold=4)
