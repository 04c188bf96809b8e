"""What the page of a VPN says to its operator, above all in an outage."""

import json
import time

import pytest

from raftstore.manage.cluster import Cluster
from raftstore.manage.views import TimedOut
from raftstore.protocol.gateway_names import NOWHERE
from tests.page.rig import ask, listed, with_clients
from tests.support.fake_node import first_map

pytestmark = pytest.mark.real_clock


@pytest.fixture
def vpn(cluster):
    """A floating VPN whose client alice is connected, and whose client bob has never been seen."""
    with_clients(cluster, {"alice": None, "bob": None}, "floating")
    cluster.maps.append(first_map())
    for node in cluster.nodes.values():
        node.sessions["bob"] = node.sessions["bob"]._replace(binding=NOWHERE)
    seen = {"alice": {"last_handshake": int(time.time()) - 16}, "bob": {"received_bytes": 0, "sent_bytes": 0}}
    cluster.nodes["vpn-1"].extra_status = {"clients": seen}
    return cluster


def lose_majority(cluster):
    cluster.stop("vpn-2", "vpn-3")
    cluster.gone |= {"vpn-2", "vpn-3"}
    cluster.nodes["vpn-1"].leader = None


def states(state):
    return {row["id"]: row["state"] for row in state["clients"]["rows"]}


def test_a_client_that_was_never_seen_does_not_wait_in_an_outage(vpn, serve):
    address = serve()
    assert states(listed(address)) == {"alice": "connected", "bob": "never_seen"}
    lose_majority(vpn)
    assert states(ask(address, "state")) == {"alice": "waiting", "bob": "never_seen"}


def test_a_client_that_was_never_seen_does_not_wait_for_a_gateway_that_is_gone(vpn, serve):
    for node in vpn.nodes.values():
        node.sessions = {name: session._replace(owner="vpn-3") for name, session in node.sessions.items()}
    vpn.stop("vpn-3")
    vpn.gone.add("vpn-3")
    assert states(listed(serve())) == {"alice": "waiting", "bob": "unknown"}


@pytest.mark.parametrize("slow", [(), ("vpn-3",), ("vpn-1", "vpn-2", "vpn-3")])
def test_the_page_of_a_silent_vpn_names_no_option_or_argument(vpn, serve, monkeypatch, slow):
    status_of = Cluster.status_of

    async def time_out(self, node):
        if node.id in slow:
            return TimedOut("no answer in time (--timeout waits longer)")
        return await status_of(self, node)

    monkeypatch.setattr(Cluster, "status_of", time_out)
    vpn.stop()
    state = ask(serve(), "state")
    assert state["advice"].startswith("No node answers") and ("check the network" in state["advice"]) == bool(slow)
    assert "--timeout" not in json.dumps(state)


def test_an_age_keeps_counting_without_a_new_list(vpn, serve, page):
    page.open(serve())
    page.until("document.querySelector('#clients .handshake span')")
    vpn.stop()
    page.until("!shown.is_sure && shownClients.problem")
    first = int(page.text("#clients .handshake span").split()[0])
    page.until(f"parseInt(document.querySelector('#clients .handshake span').textContent) > {first}")
    assert page.problems == []


def test_the_page_says_majority_for_quorum(vpn, serve, page):
    lose_majority(vpn)
    page.open(serve())
    page.until("document.querySelector('#nodes tr')")
    assert page.text("#nodes tr").count("no majority") == 2
    assert "quorum" not in page.ask("document.body.innerText")


def test_a_gateway_that_is_gone_gets_the_command_that_starts_it(vpn, serve, page):
    vpn.stop("vpn-3")
    vpn.gone.add("vpn-3")
    for node in vpn.nodes.values():
        node.extra_status = {"nodes": [lease | {"sessions": 0} for lease in node.status()["nodes"]]}
    page.open(serve())
    page.until("shown && !$('advice').hidden && $('advice').textContent.includes('vpn-3 is unreachable')")
    assert page.text("#command code") == "raftstore run --node vpn-3"


def test_the_page_says_what_counts_as_a_session(vpn, serve, page):
    page.open(serve())
    page.until("document.querySelector('#nodes tr')")
    assert "counts as a session, connected or not. So does the virtual IP." in page.text("main")


def test_a_witness_with_the_default_name_is_named_once(cluster, serve, page):
    table = '[[node]]\nid = "witness"\nrole = "witness"\npeer = "127.0.0.1:7404"\napi = "unix:4.sock"\n'
    cluster.path.write_text(cluster.path.read_text() + table)
    page.open(serve())
    page.until("document.querySelector('#witnesses li')")
    assert page.text("#witnesses").startswith("witness: ")
