"""Fixtures for clusters of the stock class and of ours, on a virtual clock."""

import pytest

from tests.raft.hazards.harness import Ours, Stock, virtual_stock_time


@pytest.fixture(autouse=True)
def stock_time():
    """Replaces the stock library's clock and randomness during one test."""
    with virtual_stock_time() as clock:
        yield clock


@pytest.fixture
def stock(stock_time, tmp_path):
    """Builds clusters of the stock class: `stock("ABC", batch_bytes=200)`."""
    built = []

    def build(ids="ABC", **options):
        built.append(Stock(ids, stock_time, tmp_path, **options))
        return built[-1]

    yield build
    for driver in built:
        driver.close()


@pytest.fixture
def ours():
    """Builds clusters of the hardened class, with the same arguments."""
    return Ours
