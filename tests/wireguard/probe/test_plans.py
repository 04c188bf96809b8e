"""Which gateways a gateway probes. The node and the kernel are fakes."""

from ipaddress import ip_address
from unittest.mock import MagicMock

import pytest

from raftstore.wireguard.probe import mutual
from raftstore.wireguard.probe.notice import NAME_LENGTH, read_notice


@pytest.mark.parametrize(("unplugged", "probed"), [(None, ["10.0.0.2"]), ("eth0", []), ("eth1", [])])
def test_a_gateway_with_a_link_down_probes_no_other(unplugged, probed, monkeypatch):
    """Its probes would fail, and it would blame healthy gateways for that."""
    monkeypatch.setattr(mutual, "has_link", lambda device: device != unplugged)
    settings = MagicMock(mode="shared", outer="eth0", inner="eth1", tunnel_addresses=())
    probes = mutual.MutualProbes(MagicMock(), settings, MagicMock(), MagicMock(), MagicMock())
    probes._notice = read_notice("10.0.0.1;;;;")
    probes._participants = {"vpn-2": mutual.Participant("b" * NAME_LENGTH, read_notice("10.0.0.2;;;;"))}
    assert [plan.target for _, plan in probes._plans(["vpn-2"])] == [ip_address(address) for address in probed]
