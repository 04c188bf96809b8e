"""When the access lists are loaded into the kernel. A stand-in takes the place of the filter."""

from unittest.mock import Mock

import pytest

from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.restrictions import Restrictions

WEB, MAIL = "10.1.0.1:443/tcp", "10.1.0.2:25/tcp"


@pytest.mark.parametrize(
    ("allow", "loads"), [((WEB, MAIL), 0), ((WEB,), 1), ((MAIL, "10.1.0.3"), 1)], ids=["same", "shorter", "another"]
)
def test_a_peer_is_admitted_only_with_its_current_list_loaded(allow, loads, monkeypatch):
    stand_in = Mock(**{"exists.return_value": False})
    monkeypatch.setattr("raftstore.wireguard.kernel.restrictions.AccessFilter", lambda *_: stand_in)
    monkeypatch.setattr("raftstore.wireguard.kernel.old_access_table.devices_with_table", list)
    restrictions = Restrictions(Mock(), "vpn-1", remove_peers=Mock())
    restrictions.open([], gate=Mock())
    for listed in ((WEB, MAIL), allow):
        restrictions.admit([Peer("key", frozenset({"10.20.0.2"}), allow=listed)])
    assert stand_in.load.call_count == 1 + loads
    stand_in.load.assert_called_with({"10.20.0.2/32": allow}, ())
