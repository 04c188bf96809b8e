"""The page shows the present state of all sessions, and never reassures for longer than the leases last."""

import asyncio

import pytest

from raftstore.manage.views import TimedOut, Unanswered
from raftstore.page import scans
from raftstore.page.watch import LISTED
from raftstore.types import Binding
from tests.page.rig import ask, put, with_clients
from tests.support.fake_node import first_map
from tests.support.page_events import event

pytestmark = pytest.mark.real_clock

WHY = "vpn-2 has stopped acting for it"


def lanes(address, find=""):
    """Return the lanes by id, once the search is over. The test's timeout bounds the wait."""
    while (past := ask(address, f"state?find={find}")["past"])["search"] == "running":
        pass
    return {lane["id"]: lane for lane in past["lanes"]}


def record(cluster, node, *arguments, **fields):
    cluster.call(lambda: cluster.nodes[node].add_event(**event(*arguments, **fields)))


def stop_serving(cluster, is_stopped=True):
    cluster.nodes["vpn-2"].why_unserved = WHY if is_stopped else None
    cluster.nodes["vpn-2"].extra_status = {"sessions_unserved": int(is_stopped)}


def test_an_unserved_session_is_explained_as_by_the_command(cluster, address, page):
    put(cluster, "alice", "vpn-2")
    stop_serving(cluster)
    page.open(address)
    page.click("#names button")
    page.until("!$('session').hidden")
    assert page.text("#service") == f"Served by nobody, because {WHY}."
    assert f"nobody, because {WHY}" in cluster.run("session", "explain", "alice").stdout
    assert page.text("#names .badge") == "unserved"
    assert page.problems == []


def test_a_silent_owner_leaves_the_service_in_doubt(cluster, address):
    put(cluster, "alice", "vpn-2")
    cluster.stop("vpn-2")
    assert ask(address, "session?id=alice")["doubt"].startswith("Only the owner vpn-2 knows")


def test_no_bar_is_solid_while_nobody_serves_its_session(cluster, address):
    put(cluster, "alice", "vpn-2")
    put(cluster, "bob", "vpn-1")
    stop_serving(cluster)
    found = lanes(address)
    assert (found["alice"]["is_unserved"], found["bob"]["is_unserved"]) == (True, False)
    [(begin_ms, known_ms, *_)] = found["alice"]["own"]
    assert known_ms == begin_ms
    stop_serving(cluster, False)
    again = lanes(address)["alice"]
    assert not again["is_unserved"] and again["unserved"] == found["alice"]["unserved"] != []
    assert again["own"][-1][1] == again["own"][-1][2]


@pytest.mark.parametrize("find", ["192.0.2.77", "z-la", "last"])
def test_a_search_covers_sessions_without_events_on_any_page(cluster, address, monkeypatch, find):
    monkeypatch.setattr(scans, "SCANNED", LISTED // 2)
    for number in range(2 * LISTED):
        put(cluster, f"s{number}", "vpn-1")
    put(cluster, "zz-last", "vpn-1")
    for node in cluster.nodes.values():
        node.sessions["zz-last"] = node.sessions["zz-last"]._replace(binding=Binding("t", "udp", "192.0.2.77:1"))
    assert list(lanes(address, find)) == ["zz-last"]


def test_a_search_that_cannot_read_the_sessions_does_not_report_none(cluster, address, page):
    cluster.stop()
    page.open(address)
    page.fill("#find", "alice")
    page.until("$('more').textContent.startsWith('The search is incomplete')")


def test_a_search_for_a_gateway_also_finds_the_session_of_that_name(cluster, address):
    for name, owner in (("a", "vpn-2"), ("b", "vpn-1"), ("vpn-2", "vpn-1")):
        put(cluster, name, owner)
    assert list(lanes(address, "vpn-2")) == ["vpn-2", "a"]


@pytest.mark.parametrize("sign", ["another cluster", "a gap"])
def test_the_lanes_forget_events_that_no_longer_describe_the_present(cluster, address, sign):
    leader = cluster.nodes["vpn-1"]
    leader.extra_status = {"cluster_id": "before"}
    put(cluster, "alice", "vpn-1")
    record(cluster, "vpn-1", "OwnerChanged", 0, "vpn-2", session_id="alice", epoch=2, reason="TRANSFER", detail="vpn-1")
    record(cluster, "vpn-1", "SessionCreated", 1, session_id="bob")
    assert {name: lane["owner"] for name, lane in lanes(address).items()} == {"alice": "vpn-2", "bob": "vpn-1"}
    if sign == "a gap":
        cluster.call(lambda: leader.add_event(event="AuditGap"))
    else:
        leader.extra_status = {"cluster_id": "after"}
        leader.log.clear()
    assert {name: lane["owner"] for name, lane in lanes(address).items()} == {"alice": "vpn-1"}


def test_a_sticky_session_has_the_history_from_its_own_node(cluster, address):
    for node in cluster.nodes.values():
        node.extra_status = {"strategy": "sticky", "cluster_id": node.node_id}
        record(cluster, node.node_id, "SessionCreated", 0, node.node_id, session_id=f"{node.node_id}.s")
    ask(address, "state")
    assert [words for _, words in ask(address, "session?id=vpn-2.s")["history"]] == ["is created at vpn-2"]


def test_the_command_for_older_events_can_be_pasted(cluster, address, page):
    put(cluster, "a;b", "vpn-1")
    page.open(address)
    page.click("#names button")
    page.until("!$('session').hidden")
    assert page.text("#history-heading").endswith("raftstore audit tail --session 'a;b'")


@pytest.mark.parametrize("fate", ["silent", "without a lease", "without a majority"])
def test_the_banner_is_withdrawn_with_a_lease_although_no_poll_ends(cluster, address, page, monkeypatch, fate):
    async def never(*_arguments):
        await resumed.wait()
        return Unanswered("no answer")

    cluster.nodes["vpn-1"].extra_status = {"nodes": []}
    page.open(address)
    page.until("document.body.dataset.severity === 'healthy'")
    resumed = asyncio.Event()
    monkeypatch.setattr("raftstore.manage.cluster.Cluster.status_of", never)
    try:
        if fate == "silent":
            page.ask("globalThis.fetch = () => new Promise(() => {}), 0")
        else:
            cluster.nodes["vpn-2"].extra_status = {"lease_remaining_ms": 0} if "lease" in fate else {"quorum": False}
        page.until("document.body.dataset.severity !== 'healthy'")
        assert page.text("#sentence") == "The leases are unconfirmed."
        if fate != "silent":
            cluster.nodes["vpn-2"].extra_status = {}
            page.until("document.body.dataset.severity === 'healthy'")
    finally:
        cluster.call(resumed.set)


def test_a_late_poll_does_not_bring_the_banner_back(cluster, address, page):
    """Its answers are from before the outage, and it lacks those of the nodes that were silent."""
    cluster.nodes["vpn-1"].extra_status = {"nodes": []}
    page.open(address)
    page.until("document.body.dataset.severity === 'healthy'")
    late = "lapse(), show({ ...shown, lease_holders: ['vpn-1'] }), document.body.dataset.severity"
    assert page.ask(late) == "unknown"


def test_a_witness_confirms_the_leases_that_it_knows_of(cluster, address):
    cluster.nodes["vpn-3"].extra_status = {"is_witness": True, "lease_remaining_ms": 0}
    assert "vpn-3" in ask(address, "state")["lease_holders"]
    cluster.nodes["vpn-3"].leader = None
    assert ask(address, "leases?node=vpn-3") == {"valid_ms": 0}


def test_advice_lists_three_names_with_commas(cluster, address, monkeypatch):
    async def time_out(_cluster, _node):
        return TimedOut("no answer in time")

    monkeypatch.setattr("raftstore.manage.cluster.Cluster.status_of", time_out)
    assert "vpn-1, vpn-2 and vpn-3 did not answer" in ask(address, "state")["advice"]


@pytest.mark.parametrize(
    ("leader", "headline", "cause"),
    [(None, "The VPN is down", "No node has a majority"), ("vpn-1", "The VPN may be down", "No gateway is healthy")],
)
def test_the_advice_is_the_verdict_of_the_command_without_the_headline(cluster, serve, leader, headline, cause):
    with_clients(cluster, {})
    cluster.maps.append(first_map())
    for node in cluster.nodes.values():
        node.leader = leader
        node.extra_status = {"clients": {}, "fitness": "unable", "trouble": "its key is wrong"}
    state, verdict = ask(serve(), "state"), cluster.run("status").stdout.splitlines()[-1]
    assert state["headline"] == headline
    assert headline.lower() in verdict.lower() and headline.lower() not in state["advice"].lower()
    first_sentence, _, details = state["advice"].partition(". ")
    assert first_sentence.startswith(cause)
    assert f"{details}." == verdict.partition(". ")[2]
