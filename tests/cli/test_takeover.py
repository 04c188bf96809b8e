"""What `raftstore status` reports for each gateway: whether it could take over now, and whether the VPN may be down."""

import json

import pytest

from raftstore.version import __version__
from tests.support.fake_node import first_map
from tests.support.statuses import address_status

PASSING = {"handshake": "passes", "tunnel": "passes", "forwarding": "passes"}
UNPROBED = {"clients": {}, "fitness": "healthy", "trouble": None}
FIT = UNPROBED | {"probed": PASSING}
DROPS = "the firewall drops the packets of the clients in the chain FORWARD of the table filter"


def troubled(fitness, trouble, **probed):
    """A gateway that keeps serving because no other gateway is healthier."""
    return FIT | {"fitness": fitness, "trouble": trouble, "warnings": [trouble], "probed": PASSING | probed}


def left_to_others(status):
    return status | {"ready": False, "not_ready": status["trouble"], "warnings": []}


def status_with(cluster, first, second):
    """Return the lines and the JSON value for two gateways and a witness."""
    cluster.maps.append(first_map())
    for node, status in zip(cluster.nodes.values(), (first, second, {"is_witness": True}), strict=True):
        node.extra_status = status
    return cluster.run("status").stdout.splitlines(), json.loads(cluster.run("status", "-o", "json").stdout)


@pytest.mark.parametrize(
    ("standby", "cell", "causes"),
    [
        (FIT, "yes", []),
        (UNPROBED, "yes: not probed", []),
        (FIT | {"probed": PASSING | {"forwarding": "closed"}}, "unknown: no gateway passes forwarding", []),
        (FIT | {"probed": PASSING | {"forwarding": "unknown"}}, "unknown: forwarding is not proven", []),
        (FIT | {"probed": PASSING | {"tunnel": "closed"}}, "yes: no gateway passes tunnel", []),
        (FIT | {"probed": dict.fromkeys(PASSING, "unknown")}, "unknown: no probe reaches it", []),
        (
            FIT | {"probed": PASSING | {"forwarding": "disputed"}, "warnings": ["a probe fails"]},
            "unknown: the probe fails at forwarding, cause unclear",
            ["gateway_warns"],
        ),
        (FIT | {"differs_in": ["port"]}, "unknown: the gateways differ in port", []),
        (
            UNPROBED | {"vpn_problem": "`hook check` failed", "warnings": ["its hook cannot reach the VPN"]},
            "doubtful: its VPN does not answer, or admits nobody",
            ["gateway_warns"],
        ),
        (troubled("strained", "its disk is slow"), "yes: but its disk is slow", ["gateway_warns"]),
        (
            left_to_others(troubled("doubtful", "probes fail", tunnel="fails", forwarding="fails")),
            "no: the probe fails at tunnel",
            ["gateway_unfit"],
        ),
        (left_to_others(troubled("doubtful", "no client answers")), "doubtful: no client answers", ["gateway_unfit"]),
        (
            left_to_others(troubled("unable", DROPS)),
            "no: the firewall drops the packets of the clients in the ...",
            ["gateway_unfit"],
        ),
        (FIT | {"ready": False, "not_ready": "its gate is shut"}, "no: its gate is shut", ["node_not_ready"]),
    ],
)
def test_the_table_says_whether_the_standby_could_take_over(cluster, standby, cell, causes):
    (heading, first, second, witness, *_), report = status_with(cluster, FIT, standby)
    column = heading.index("COULD TAKE OVER")
    assert [line[column:].strip() for line in (first, second, witness)] == ["yes", cell, "-"]
    assert report["causes"] == causes
    assert report["could_take_over"].keys() == {"vpn-1", "vpn-2"}
    assert report["could_take_over"]["vpn-2"]["answer"] == cell.partition(":")[0]


def test_nodes_without_gateways_have_no_such_column(cluster):
    lines, report = status_with(cluster, {}, {})
    assert "TAKE OVER" not in lines[0] and report["could_take_over"] == {}


def test_different_releases_are_shown_without_an_alarm(cluster):
    lines, report = status_with(cluster, {"release": "0.11.0"}, {"release": "0.11.1"})
    assert [line.split()[-1] for line in lines[:4]] == ["RELEASE", "0.11.0", "0.11.1", __version__]
    assert report["causes"] == []


def test_workers_are_shown_only_if_there_are_any(cluster):
    idle = {"workers_connected": 0, "counters": {"workers_lost": 0}}
    lines, _ = status_with(cluster, idle, idle)
    assert "WORKERS" not in lines[0]
    lines, report = status_with(cluster, {"workers_connected": 2, "counters": {"workers_lost": 1}}, idle)
    assert lines[0].split()[-2] == "WORKERS"
    assert lines[1].split()[-4:-1] == ["2", "(1", "lost)"] and lines[2].split()[-2] == "0"
    assert report["causes"] == []


def test_the_vpn_may_be_down_if_no_gateway_is_healthy(cluster):
    failing = troubled("doubtful", "probes fail", forwarding="fails")
    lines, report = status_with(cluster, failing, failing)
    assert (
        lines[-1]
        == "The VPN may be down, because no gateway is healthy. At vpn-1 and vpn-2, the probe fails at forwarding."
    )
    assert report["causes"] == ["no_gateway_fit", "gateway_warns"]


def test_only_the_table_truncates_a_long_reason(cluster):
    failing = troubled("unable", "a very long reason " * 20)
    lines, _ = status_with(cluster, failing, failing)
    assert lines[1].rstrip().endswith(" ...") and lines[-1].count("a very long reason") == 20


def test_a_healthy_gateway_that_is_drained_does_not_help(cluster):
    cluster.nodes["vpn-1"].drained = True
    lines, report = status_with(cluster, FIT, troubled("unable", "eth0 has no link"))
    assert lines[1].strip().endswith("no: draining")
    assert lines[-1].endswith("At vpn-2, eth0 has no link.") and report["causes"][0] == "no_gateway_fit"


def test_a_gateway_of_unknown_state_may_be_serving(cluster):
    unreached = FIT | {"probed": dict.fromkeys(PASSING, "unknown")}
    _, report = status_with(cluster, troubled("unable", "eth0 has no link"), unreached)
    assert report["causes"] == ["gateway_warns"]


def test_the_vpn_may_be_down_if_the_virtual_ip_cannot_be_announced(cluster):
    address = address_status("failed", epoch=3, problem="the cloud refuses")
    lines, report = status_with(cluster, FIT, FIT | {"address": address})
    assert lines[-1] == "The VPN may be down. vpn-2 holds the virtual IP, and cannot announce it: the cloud refuses."
    assert report["causes"] == ["virtual_ip_unannounced"]
