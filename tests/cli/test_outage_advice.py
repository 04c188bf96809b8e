"""What `raftstore status` says without a majority: the cause and the remedy, and nothing that follows from them."""

import pytest

from raftstore.config import ClusterConfig
from raftstore.config.timings import BUSY
from raftstore.manage.status.remarks import remarks
from raftstore.manage.status.verdict import verdict
from raftstore.manage.views import TimedOut, Unanswered
from raftstore.page.headline import summary
from tests.support.fake_node import FakeNode, first_map
from tests.support.statuses import address_status

OFF = TimedOut("no answer in time (--timeout waits longer)")
NODES = [{"id": f"vpn-{number}", "peer": f"10.0.0.{number}:7400"} for number in (1, 2, 3)]
PLAIN = ClusterConfig.from_dict({"cluster": "test", "node": NODES})
VPN = ClusterConfig.from_dict(
    {"cluster": "test", "node": NODES, "wireguard": {"address": "10.0.0.10", "clients": ["10.0.0.128/26"]}}
)
CONSEQUENCES = {
    "clients": {},
    "sessions_unserved": 30,
    "not_ready": "NO_QUORUM: vpn-1 has no leader and is not connected to vpn-2, vpn-3",
    "timing": BUSY.keys,
    "gate_closures": {"count": 1, "total_ms": 500, "longest_ms": 500, "last_ago_ms": 0},
    "traffic": {"is_answering": False, "unanswered_clients": 0, "silent_clients": 1},
    "warnings": ["the probe from vpn-1 to vpn-2 fails at the step handshake"],
    "address": address_status(),
}


def cut_off(name="vpn-1", **more):
    node = FakeNode(name, leader=None)
    node.maps.append(first_map())
    node.gone |= {"vpn-1", "vpn-2", "vpn-3"}
    node.extra_status = more
    return node.status()


def test_the_survivor_of_a_vpn_gives_the_remedy_and_nothing_else():
    views = {"vpn-1": cut_off(**CONSEQUENCES), "vpn-2": OFF, "vpn-3": OFF}
    assert remarks(views) == []
    said = str(verdict(views, VPN))
    assert "the VPN is down" in said and "start or reconnect vpn-2 or vpn-3" in said
    assert '"Two machines are down"' in said and "only once both are known to be powered off" in said
    assert "--timeout" not in said


def test_nodes_that_do_not_answer_may_be_the_majority():
    alone = {"vpn-1": cut_off(), "vpn-2": OFF, "vpn-3": OFF}
    assert str(verdict(alone, VPN)).startswith(
        "No node that answers has a majority. Unless vpn-2 and vpn-3 are only cut off from here, the VPN is down"
    )
    apart = alone | {"vpn-2": cut_off("vpn-2")}
    assert str(verdict(apart, VPN)).startswith("No node has a majority, so the VPN is down")
    assert [summary(views, VPN).headline for views in (alone, apart)] == ["The VPN may be down", "The VPN is down"]


def test_only_a_vpn_whose_machines_are_missing_is_sent_to_the_fallback():
    alone = {"vpn-1": cut_off(), "vpn-2": OFF, "vpn-3": OFF}
    assert "Two machines" not in str(verdict(alone, PLAIN))
    apart = {name: cut_off(name) for name in alone}
    assert "Two machines" not in str(verdict(apart, VPN))


@pytest.mark.parametrize(
    ("more", "other", "cause"),
    [
        ({}, Unanswered("Connection refused"), "vpn-2 does not answer: Connection refused"),
        ({}, cut_off("vpn-2", stopped="its disk failed"), "vpn-2 has stopped serving: its disk failed"),
        ({"link_problems": ["vpn-2 has an unknown CA"]}, OFF, "vpn-1 warns: vpn-2 has an unknown CA"),
        (CONSEQUENCES, cut_off("vpn-2"), CONSEQUENCES["not_ready"]),
    ],
)
def test_what_may_explain_the_outage_is_still_reported(more, other, cause):
    assert cause in remarks({"vpn-1": cut_off(**more), "vpn-2": other, "vpn-3": OFF})


def test_the_clients_of_a_gateway_are_never_said_to_have_to_attach_again():
    node = FakeNode()
    node.extra_status = {"clients": {}, "sessions_unserved": 30}
    assert "vpn-1 is not serving 30 sessions still bound to it." in remarks({"vpn-1": node.status()})
