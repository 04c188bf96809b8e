"""When the access lists are loaded into the kernel. A stand-in takes the place of the nftables table."""

from unittest.mock import Mock

import pytest

from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.restrictions import Restrictions

WEB, MAIL = "10.1.0.1:443/tcp", "10.1.0.2:25/tcp"


@pytest.mark.parametrize(
    ("allow", "loads"), [((WEB, MAIL), 0), ((WEB,), 1), ((MAIL, "10.1.0.3"), 1)], ids=["same", "shorter", "another"]
)
def test_a_peer_is_admitted_only_with_its_current_list_loaded(allow, loads, monkeypatch):
    table = Mock(is_owned=True, **{"exists.return_value": False})
    monkeypatch.setattr("raftstore.wireguard.kernel.restrictions.AccessTable", lambda _: table)
    restrictions = Restrictions(Mock(), remove_peers=Mock())
    restrictions.open([], has_gate=True)
    for listed in ((WEB, MAIL), allow):
        restrictions.admit([Peer("key", frozenset({"10.20.0.2"}), allow=listed)])
    assert table.load.call_count == 1 + loads
    table.load.assert_called_with({"10.20.0.2/32": allow}, ())
