"""A standby could take over only if it has a majority without the holder of the virtual IP."""

import pytest

from raftstore.manage.status.takeover import takeovers
from raftstore.manage.views import Unanswered
from tests.support.statuses import address_status, lease_status, node_status, peer_status

NODES = ("holder", "standby", "witness")
GATEWAY = {"clients": {}, "fitness": "healthy", "mode": "floating"}
ADDRESS = address_status()
LEASES = [lease_status("holder", sessions=3), lease_status("standby")]


def status_of(node, voters, cut):
    peers = [peer_status(other, connected={node, other} != cut) for other in NODES if other != node]
    return node_status(node, voters=list(voters), peers=peers, nodes=LEASES)


def views_with(voters=NODES, cut=()):
    holder, standby, witness = (status_of(node, voters, set(cut)) for node in NODES)
    return {
        "holder": holder | GATEWAY | {"address": ADDRESS},
        "standby": standby | GATEWAY,
        "witness": witness | {"is_witness": True},
    }


@pytest.mark.parametrize(
    ("voters", "cut", "cell"),
    [
        (NODES, (), "yes: not probed"),
        (NODES, ("standby", "witness"), "no: no majority without holder"),
        (NODES, ("holder", "witness"), "yes: not probed"),
        (NODES, ("holder", "standby"), "yes: not probed"),
        (("holder", "standby"), (), "no: no majority without holder"),
        (("holder", "witness"), (), "no: no majority without holder"),
    ],
)
def test_the_standby_needs_a_majority_without_the_holder(voters, cut, cell):
    found = takeovers(views_with(voters, cut))
    assert (str(found["holder"]), str(found["standby"])) == ("yes: not probed", cell)


def test_a_holder_whose_api_does_not_answer_is_identified_by_its_sessions():
    views = views_with(cut=("standby", "witness")) | {"holder": Unanswered("timeout")}
    assert str(takeovers(views)["standby"]) == "no: no majority without holder"
