"""Everything that a shared cluster of a release has stored can be opened."""

import pytest

from tests.released.opening import write_and_open
from tests.released.releases import ENDINGS


@pytest.mark.parametrize(("release", "kill"), ENDINGS)
def test_all_data_is_present(release, kill, tree_of):
    write_and_open(release, tree_of(release), "--nodes", 3, kill=kill)
