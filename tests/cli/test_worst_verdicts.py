"""What `raftstore status` says without a majority, after a recovery, and about two clusters or two holders."""

import itertools
import json

import pytest

from raftstore.members.lineage import successor_id
from tests.support.fake_node import first_map
from tests.support.statuses import address_status

OLD = "0123456789abcdef" * 2
NEW = successor_id(OLD, "a" * 32)
ALL = ["vpn-1", "vpn-2", "vpn-3"]
FIVE = [*ALL, "vpn-4", "vpn-5"]


@pytest.fixture
def begun(cluster):
    cluster.maps.append(first_map())
    return cluster


def verdict_of(cluster):
    result = cluster.run("status")
    return result.exit_code, result.stdout.splitlines()[-1]


def causes_of(cluster):
    return json.loads(cluster.run("status", "-o", "json").stdout)["causes"]


def leave_alone(cluster, **status):
    """Only vpn-1 is running."""
    cluster.stop("vpn-2", "vpn-3")
    cluster.nodes["vpn-1"].leader = None
    cluster.nodes["vpn-1"].extra_status = {"peers": [], "voters": ALL} | status


def holding(epoch):
    return {"address": address_status(epoch=epoch)}


def answer_in_turn(node, *extras):
    """Make the node add these to its responses in turn. The last one repeats."""
    usual = node.status
    coming = itertools.chain(extras, itertools.repeat(extras[-1]))
    node.status = lambda: usual() | next(coming)


@pytest.mark.parametrize(
    ("status", "advice"),
    [
        ({}, "One more node is enough: start or reconnect vpn-2 or vpn-3."),
        ({"voters": ["vpn-1", "vpn-3"]}, "One more node is enough: start or reconnect vpn-3."),
        (
            {"voters": FIVE, "members": FIVE},
            "2 more nodes are enough: start or reconnect 2 of vpn-2, vpn-3, vpn-4, vpn-5.",
        ),
        ({"role": "new"}, "raftstore bootstrap"),
        ({"role": "learner"}, "2 more nodes are enough: start or reconnect 2 of vpn-2, vpn-3."),
        ({"role": "learner", "voters": ["vpn-1", "vpn-2"]}, 'See "The majority is lost" in the manual.'),
        ({"voters": ["vpn-1"], "not_rejoined": ALL[1:]}, "Start vpn-2 and vpn-3, each with an empty data directory."),
    ],
)
def test_without_a_majority_it_says_how_many_nodes_are_enough(begun, status, advice):
    leave_alone(begun, **status)
    code, sentence = verdict_of(begun)
    assert code == 3 and sentence.endswith(advice) and "VPN" not in sentence


def test_the_vpn_is_down_if_a_gateway_answers(begun):
    leave_alone(begun, clients={})
    assert "the VPN is down" in verdict_of(begun)[1]


def test_the_vpn_is_down_if_only_the_witness_answers(begun):
    begun.path.write_text(f'{begun.path.read_text()}[wireguard]\naddress = "192.0.2.5"\nclients = ["10.8.0.0/24"]\n')
    leave_alone(begun, is_witness=True)
    assert "the VPN is down" in verdict_of(begun)[1]


def test_after_a_recovery_the_old_nodes_need_empty_directories(begun):
    begun.stop("vpn-2", "vpn-3")
    begun.nodes["vpn-1"].extra_status = {"peers": [], "nodes": [], "not_rejoined": ALL[1:]}
    result = begun.run("status")
    assert result.exit_code == 6 and "If it is not running" not in result.stdout
    for name in ALL[1:]:
        advice = f"{name} has been away since the cluster was restored. Start it with an empty data directory."
        assert result.stdout.count(advice) == 1


@pytest.mark.parametrize(
    ("first", "advice"),
    [
        ({"cluster_id": NEW}, "Stop vpn-2 and vpn-3, whose cluster was replaced"),
        ({"cluster_id": NEW, "certificate_end_ms": 1}, "Stop vpn-2 and vpn-3, whose cluster was replaced"),
        ({"cluster_id": NEW, "quorum": False}, "Stop vpn-1, unless"),
        ({"cluster_id": "f" * 32}, "Stop vpn-1, unless"),
    ],
)
def test_two_clusters_are_the_worst_verdict(begun, first, advice):
    for name, node in begun.nodes.items():
        node.extra_status = first if name == "vpn-1" else {"cluster_id": OLD}
    code, sentence = verdict_of(begun)
    assert code == 1 and sentence.startswith("TWO CLUSTERS") and advice in sentence


@pytest.mark.parametrize("first", [{"cluster_id": "", "role": "new"}, {"cluster_id": NEW, "strategy": "sticky"}])
def test_an_empty_or_sticky_node_is_not_a_second_cluster(begun, first):
    for name, node in begun.nodes.items():
        node.extra_status = first if name == "vpn-1" else {"cluster_id": OLD}
    assert "CLUSTERS" not in verdict_of(begun)[1]


def test_json_names_all_causes_and_the_worst_one_first(begun):
    assert causes_of(begun) == []
    begun.nodes["vpn-1"].extra_status = {"warnings": ["a route is missing"]}
    begun.nodes["vpn-2"].extra_status = {"ready": False, "not_ready": "its disk is full"}
    assert causes_of(begun) == ["node_not_ready", "gateway_warns"]
    leave_alone(begun, certificate_end_ms=1)
    assert causes_of(begun) == ["certificate_expired", "no_majority"] and verdict_of(begun)[0] == 3


def test_two_holders_are_the_worst_verdict(begun):
    begun.nodes["vpn-1"].extra_status = holding(9)
    begun.nodes["vpn-2"].extra_status = holding(4)
    sentence = "vpn-1 and vpn-2 hold the virtual IP AT THE SAME TIME. Stop vpn-2, and keep the logs."
    assert verdict_of(begun) == (1, sentence)


@pytest.mark.parametrize(("later", "holder"), [({}, "vpn-2"), (holding(6), "vpn-1")], ids=["one move", "and back"])
def test_answers_from_both_sides_of_a_move_raise_no_alarm(begun, later, holder):
    answer_in_turn(begun.nodes["vpn-1"], holding(4), later)
    answer_in_turn(begun.nodes["vpn-2"], holding(5))
    result = begun.run("status")
    assert result.exit_code == 0
    assert [line for line in result.stdout.splitlines() if "virtual IP" in line] == [f"{holder} holds the virtual IP."]
