"""No command reports a healthy cluster or a completed change unless that is true."""

import pytest

from raftstore.errors import Unavailable
from raftstore.members import LEARNER, Member
from raftstore.types import Reason
from tests.support.fake_node import first_map


@pytest.fixture
def begun(cluster):
    cluster.maps.append(first_map())
    return cluster


def cut_off(cluster, name):
    """Make a node lose the majority. It keeps its current cluster map."""
    node = cluster.nodes[name]
    node.maps = list(cluster.maps)
    node.leader = None
    node.failure = Unavailable(Reason.NO_QUORUM, f"{name} has no leader")


def row(name, **fields):
    usual = {"live": True, "draining": False, "sessions": 0, "lease_remaining_ms": 1_000, "may_act_ms": 0}
    return {"node": name, "is_ungated": False} | usual | fields


def test_a_setting_reaches_the_majority_although_the_first_node_is_cut_off(begun):
    cut_off(begun, "vpn-1")
    begun.json("config", "set", "takeover", "auto", "--node", "vpn-2")
    begun.json("config", "set", "takeover", "manual")
    assert dict(begun.maps[-1].settings)["takeover"] == "manual"


@pytest.mark.parametrize(
    "command",
    [
        ("config", "set", "takeover", "manual"),
        ("member", "update", "vpn-2", "--weight", "1"),
        ("member", "promote", "vpn-2"),
        ("member", "remove", "vpn-3", "--lost"),
        ("member", "replace", "vpn-3", "vpn-9", "127.0.0.1:7409", "--lost"),
    ],
)
def test_a_stale_map_does_not_prove_that_a_change_was_made(begun, command):
    begun.maps[-1] = begun.maps[-1].without_member("vpn-3").with_member(Member("vpn-9", "127.0.0.1:7409", LEARNER))
    cut_off(begun, "vpn-1")
    before = begun.path.read_text()
    result = begun.run(*command, "--node", "vpn-1")
    assert result.exit_code == 3, result.output
    assert "vpn-1 has no leader" in result.stderr
    assert begun.path.read_text() == before


@pytest.mark.parametrize("command", [("member", "list"), ("config", "show")])
def test_without_a_majority_the_map_is_shown_with_a_warning(begun, command):
    assert "out of date" not in begun.run(*command).stderr
    for name in begun.nodes:
        cut_off(begun, name)
    result = begun.run(*command)
    assert result.exit_code == 0
    assert "of the cluster map" in result.stdout
    assert "This may be out of date, because vpn-1 has no leader." in result.stderr


@pytest.mark.parametrize(
    "flaw",
    [
        {"quorum": False, "ready": False},
        {"ready": False},
        {"ready": False, "is_witness": True},
        {"nodes": [row("vpn-1", draining=True)]},
    ],
)
def test_a_command_asks_a_node_that_is_ready(begun, flaw):
    begun.nodes["vpn-1"].extra_status = flaw
    begun.json("session", "create", "alice")
    assert [name for name, node in begun.nodes.items() if node.calls] == ["vpn-2"]


def test_if_no_node_is_ready_one_with_a_majority_is_asked(begun):
    cut_off(begun, "vpn-1")
    begun.nodes["vpn-2"].extra_status = {"ready": False, "is_witness": True}
    begun.nodes["vpn-3"].extra_status = {"ready": False}
    begun.json("config", "set", "takeover", "auto")
    assert [name for name, node in begun.nodes.items() if node.calls] == ["vpn-3"]


def test_sessions_that_wait_at_a_removed_node_are_named(begun):
    begun.stop("vpn-3")
    begun.gone.add("vpn-3")
    rows = [row("vpn-1"), row("vpn-2"), row("vpn-3", live=False, sessions=2)]
    for node in begun.nodes.values():
        node.extra_status = {"nodes": rows}
    removal = begun.run("member", "remove", "vpn-3", "--lost")
    assert "2 sessions are waiting for a new owner: raftstore failover --from vpn-3" in removal.stdout
    for node in begun.nodes.values():
        node.extra_status |= {"members": ["vpn-1", "vpn-2"]}
    result = begun.run("status")
    assert result.exit_code == 6
    assert (
        result.stdout.splitlines()[-1] == "vpn-3 was removed; 2 sessions are waiting: raftstore failover --from vpn-3"
    )
    assert result.stdout.count("was removed") == 1
    assert "If vpn-3 is a gateway without a gate, stop its VPN first." in removal.stdout
    rows[-1]["is_ungated"] = True
    assert "2 sessions are waiting. It has no gate, so stop its VPN first, and then run: " in begun.run("status").stdout
    rows[-1]["sessions"] = 0
    assert begun.run("status").exit_code == 0


def test_a_gateway_warning_is_shown_and_changes_the_verdict(begun):
    begun.nodes["vpn-2"].extra_status = {"warnings": ["the firewall drops forwarded packets"]}
    result = begun.run("status")
    assert result.exit_code == 6
    assert "vpn-2 warns: the firewall drops forwarded packets" in result.stdout
    assert "The cluster serves" not in result.stdout
