"""Everything that sticky nodes of a release have stored can be opened."""

import pytest

from tests.released.opening import write_and_open
from tests.released.releases import ENDINGS, LAST_TO_SERVE_AT_LEVEL_4, RELEASES
from tests.released.trees import LONGER_RENEWAL, plant

STICKY = ("--strategy", "sticky", "--nodes", 2)


@pytest.mark.parametrize(("release", "kill"), ENDINGS)
def test_all_data_is_present(release, kill, tree_of):
    write_and_open(release, tree_of(release), *STICKY, kill=kill)


@pytest.mark.parametrize("kill", [False, True], ids=["stopped", "killed"])
def test_all_data_is_present_after_a_hold_at_level_4(kill, tree_of):
    release = LAST_TO_SERVE_AT_LEVEL_4
    write_and_open(release, tree_of(release), *STICKY, kill=kill, hold=4)


def test_a_planted_break_is_noticed(tree_of, tmp_path):
    """The old log replays without an error, but to a different state."""
    release, broken = RELEASES[1], plant(LONGER_RENEWAL, tmp_path)  # the first without a conversion
    with pytest.raises(AssertionError, match=r"session \S+ at vpn-1 had expires_at_ms"):
        write_and_open(release, tree_of(release), *STICKY, kill=False, tree=broken)
