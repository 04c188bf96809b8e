"""Rerunning a command succeeds and reports that it is already done. A typo is still refused."""

import pytest

from raftstore import InvalidArgument, Reason, Rejected
from raftstore.manage import maintenance
from raftstore.transport.certs import READ, issue_client
from tests.support.fake_node import first_map
from tests.support.links import Pki


@pytest.fixture
def begun(cluster):
    cluster.maps.append(first_map())
    return cluster


@pytest.mark.parametrize(
    "command", ["member add vpn-4 127.0.0.1:7409", "member update vpn-2 --weight 3", "config set level 2"]
)
def test_a_map_change_is_applied_once(begun, command):
    assert "already" not in begun.run(*command.split()).stderr
    again = begun.run(*command.split())
    assert (again.exit_code, len(begun.maps)) == (0, 2)
    assert "The cluster map is already up to date" in again.stderr


@pytest.mark.parametrize("sign", ["event", "certificate"])
def test_a_removed_node_is_distinguished_from_a_typo(begun, sign):
    async def unknown(owner):
        raise InvalidArgument("owner", f"there is no node {owner!r}")

    node = begun.nodes["vpn-1"]
    node.failover_all = unknown
    node.extra_status = {"nodes": []}
    pki = Pki(begun.path.parent)
    pki.put("alice", issue_client(pki.ca, "test", "alice", READ))
    if sign == "event":
        begun.call(lambda: node.add_event(event="MapChanged", detail="map 5: vpn-41 is removed"))
    else:
        pki.node("vpn-41")
    for command, refused in ((("failover", "--from"), 2), (("member", "remove"), 1)):
        again = begun.run(*command, "vpn-41")
        assert (again.exit_code, "already" in again.stderr) == (0, True)
        assert [begun.run(*command, typo).exit_code for typo in ("vpn-4", "41", "alice", "ca")] == [refused] * 4
    assert begun.run("failover", "--from", "vpn-2").exit_code == 2, "a member is never taken for a removed node"
    assert len(begun.maps) == 1


def test_a_drain_waits_for_the_one_that_was_interrupted(begun, monkeypatch):
    monkeypatch.setattr(maintenance, "POLL_S", 0)
    node = begun.nodes["vpn-2"]
    drain = node.drain
    refusals = [Rejected(Reason.NODE_DRAINING)] * 2

    async def under_way(**options):
        if refusals:
            raise refusals.pop()
        return await drain(**options)

    node.drain = under_way
    assert begun.run("drain", "--node", "vpn-2").exit_code == 0
    assert node.drained
    refusals.append(Rejected(Reason.NODE_FENCED))
    assert begun.run("drain", "--node", "vpn-2").exit_code == 4
