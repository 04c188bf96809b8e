"""An edit that no longer fits its function is refused, so that no defect is found for the wrong reason."""

import pytest

from jepsen_like.sim.patching import edit

LIMIT = 3


def is_small(number):
    return number < 2


def test_an_edit_may_use_the_names_of_its_module():
    with edit(is_small, "2", "abs(LIMIT)")():
        assert is_small(2)
    assert not is_small(2)


def test_an_edit_with_a_name_that_its_module_lacks_is_refused():
    with pytest.raises(LookupError, match="has no MOVED_AWAY"), edit(is_small, "2", "MOVED_AWAY")():
        pass
