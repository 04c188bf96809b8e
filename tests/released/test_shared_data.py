"""What a shared cluster of a release has stored opens whole."""

import pytest

from tests.released.opening import write_and_open
from tests.released.releases import RELEASES


@pytest.mark.parametrize("kill", [False, True], ids=["stopped", "killed"])
@pytest.mark.parametrize("release", RELEASES)
def test_all_is_there(release, kill, tree_of):
    write_and_open(release, tree_of(release), "--nodes", 3, kill=kill)
