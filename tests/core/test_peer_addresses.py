"""The addresses at which a node tries to reach another member."""

import pytest

from raftstore.config import Address
from raftstore.core.core import addresses_of


def test_an_address_is_tried_once_and_an_invalid_one_is_skipped(caplog: pytest.LogCaptureFixture) -> None:
    """The log names the invalid address."""
    found = addresses_of("vpn-1", "10.0.0.1:7400", "nowhere", "vpn-1.example:7400", "10.0.0.1:7400")
    assert found == (Address("10.0.0.1", 7400), Address("vpn-1.example", 7400))
    assert "the address 'nowhere' of vpn-1 cannot be used, because the host or the port is missing" in caplog.text
