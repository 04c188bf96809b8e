"""Runs each test on raftstore's virtual clock, unless it has the marker `real_clock`."""

import time
from collections.abc import Generator

import pytest

pytest_plugins = ["raftstore.testing.virtual_clock"]


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("real_clock") is None:
        item.add_marker("virtual_clock")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Apply the timeout of tests to virtual time too. A test may postpone a sweep to show that nothing needs it."""
    now_s = time.monotonic  # The test may patch it.
    begun_s = now_s()
    result = yield
    took_s, timeout_s = now_s() - begun_s, float(item.config.getini("timeout"))
    if item.get_closest_marker("virtual_clock") and took_s > timeout_s:
        pytest.fail(f"The test took {took_s:.0f} virtual seconds, and its timeout is {timeout_s:.0f}.", pytrace=False)
    return result
