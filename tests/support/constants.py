"""Tells Hypothesis where to look for constants, which it likes to use as examples.

By default it parses every local module that is loaded. That takes seconds in each process, and the few constants of
the code under test drown among thousands. It has no setting for this, so we narrow its test of what is local. If a
later version ignores that, the tests are only slower.
"""

from pathlib import Path

from hypothesis.internal.conjecture import providers

import raftstore

ROOT = Path(raftstore.__file__).parents[1]  # The compiled build is tested where it is installed.
_chosen: list[str] = []


def draw_constants_from(*places: str) -> None:
    """Add files or folders of the repository, for all tests of this process. Call it when the test file is imported."""
    for place in places:
        assert (ROOT / place).exists(), f"{place} does not exist"
        _chosen.append(str(ROOT / place))
    providers.is_local_module_file = _is_chosen


def _is_chosen(file: str) -> bool:
    return file.startswith(tuple(_chosen))
