"""The page of a WireGuard cluster: its headline, its table of clients, and the lane of the virtual IP."""

import json
import time
from urllib.parse import quote

import pytest

from raftstore.errors import Unavailable
from raftstore.page import clients, lanes, watch
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.system.wording import byte_size
from raftstore.types import Reason, Table
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.expiry import Expiry, expiring, storing
from tests.page.rig import ENDPOINT, KEY, MARKUP, SEALED, ask, listed, put, with_clients
from tests.support.fake_node import first_map
from tests.support.page_events import event
from tests.support.statuses import address_status

pytestmark = pytest.mark.real_clock

IDLE = {"is_answering": False, "unanswered_clients": 0, "silent_clients": 0}
FIT = {"clients": {}, "fitness": "healthy", "traffic": IDLE}
HOLDS = {"address": address_status()}
FAILS_TO_ANNOUNCE = {"address": address_status("failed", problem="403")}
ANSWERS = {"traffic": IDLE | {"is_answering": True}}
LINES_OF_NUMBERS = """[...document.querySelectorAll('#clients .endpoint span span')].map((number) => {
    const range = new Range();
    range.selectNodeContents(number);
    return range.getClientRects().length;
})"""


@pytest.mark.parametrize(
    ("first", "headline", "advice"),
    [
        (HOLDS | ANSWERS, "The VPN is up on vpn-1", ""),
        (HOLDS, "vpn-1 is ready for clients", ""),
        (ANSWERS, "The VPN is up", ""),
        ({}, "The gateways report no problem", ""),
        (HOLDS | {"warnings": ["no NAT"]}, "The VPN needs attention", "The nodes serve, but vpn-1 has a problem"),
        (FAILS_TO_ANNOUNCE, "The VPN may be down", "vpn-1 holds the virtual IP, and cannot announce it"),
        ({"traffic": IDLE | {"unanswered_clients": 5}}, "The VPN may be down", "5 clients send"),
    ],
)
def test_the_headline_is_one_short_sentence_about_the_vpn(cluster, serve, first, headline, advice):
    with_clients(cluster, {})
    cluster.maps.append(first_map())
    for node in cluster.nodes.values():
        node.extra_status = FIT
    cluster.nodes["vpn-1"].extra_status = FIT | first
    state = ask(serve(), "state")
    assert state["headline"] == headline
    assert state["advice"].startswith(advice) and bool(state["advice"]) == bool(advice)


def test_in_an_outage_no_client_looks_connected(cluster, serve):
    with_clients(cluster, {"c1": None})
    cluster.maps.append(first_map())
    cluster.nodes["vpn-1"].extra_status = FIT | {"clients": {"c1": {"last_handshake": int(time.time())}}}
    address = serve()
    assert listed(address)["clients"]["rows"][0]["state"] == "connected"
    cluster.stop("vpn-2", "vpn-3")
    cluster.gone |= {"vpn-2", "vpn-3"}
    cluster.nodes["vpn-1"].leader = None
    state = ask(address, "state")
    assert (state["headline"], state["clients"]["rows"][0]["state"]) == ("The VPN may be down", "waiting")
    assert (state["severity"], "manual" in state["advice"]) == ("outage", False)
    assert state["advice"].endswith("start or reconnect vpn-2 or vpn-3") and "powered off" in state["last_resort"][0]


def test_a_client_without_a_session_is_starting_at_first_and_then_waits(cluster, serve, monkeypatch):
    with_clients(cluster, {"c1": None})
    cluster.nodes["vpn-1"].sessions.clear()
    address = serve()
    assert listed(address)["clients"]["rows"][0]["state"] == "starting"
    monkeypatch.setattr(clients, "STARTING_MAX_S", 0)
    assert listed(address)["clients"]["rows"][0]["state"] == "waiting"


def test_the_search_finds_labels_and_addresses_as_people_type_them(cluster, serve):
    with_clients(
        cluster, {"bob": "Bob\u2019s\u00a0iPhone", "m": "Mu\u0308ller", "z": "Zo\u00eb's", "marketing-laptop-1": None}
    )
    node = cluster.nodes["vpn-1"]
    entry = ClientEntry(KEY, ("10.8.0.20", "fd00::8:a"), KEY).pack()
    node.shared_table = Table(2, {**node.shared_table.entries, CLIENTS + "six": entry})
    address = serve()
    listed(address)
    for name, searches in {
        "bob": ("bob's iphone", "10.8.0.2/32"),
        "m": ("M\u00fcller", "muller"),
        "marketing-laptop-1": ("marketing laptop", "Laptop marketing"),
        "z": ("zoe\u0308\u2019s",),
        "six": ("fd00::8:a/128", "FD00:0:0:0:0:0:0008:000A", "[fd00::8:a]"),
    }.items():
        for typed in searches:
            assert [row["id"] for row in ask(address, f"clients?find={quote(typed)}")["clients"]["rows"]] == [name]


def test_a_label_keeps_its_direction_marks_but_opens_or_closes_no_scope(cluster, serve):
    with_clients(cluster, {"c1": "\u200f\u05d3\u05e0\u05d4\u200e \u2069\u202ePC"})
    assert listed(serve())["clients"]["rows"][0]["label"] == "\u200f\u05d3\u05e0\u05d4\u200e PC"


def test_clients_in_use_are_on_the_first_of_many_pages(cluster, serve):
    with_clients(cluster, {f"c{number:03}": None for number in range(clients.CLIENTS_SHOWN_MAX + 1)})
    cluster.nodes["vpn-1"].extra_status = {"clients": {"c100": {"last_handshake": int(time.time())}}}
    assert listed(serve())["clients"]["rows"][0]["id"] == "c100"


def test_floating_has_one_lane_whose_moves_outlast_the_events_of_the_clients(cluster, serve, monkeypatch):
    monkeypatch.setattr(lanes, "EVENTS_MAX", 5)
    with_clients(cluster, {f"c{number}": None for number in range(watch.LISTED)}, "floating")
    put(cluster, ADDRESS, "vpn-1")
    address = serve()
    assert [lane["label"] for lane in listed(address, "c1")["past"]["lanes"]] == ["virtual IP"]
    for name in (ADDRESS, *(f"c{number}" for number in range(10))):
        moved = event("OwnerChanged", -(10**8), "vpn-2", session_id=name, epoch=2, reason="TRANSFER", detail="vpn-1")
        cluster.call(lambda moved=moved: cluster.nodes["vpn-1"].add_event(**moved))
    past = ask(address, "state")["past"]
    [lane] = past["lanes"]
    assert list(dict.fromkeys(past["nodes"][bar[3]] for bar in lane["own"])) == ["vpn-1", "vpn-2"]


@pytest.mark.parametrize(
    ("query", "first", "count"),
    [
        ("", "c000", 100),
        ("sort=name&reversed=true", "c249", 100),
        ("sort=address&skip=8", "c008", 100),  # As text, 10.8.0.10 would come before 10.8.0.2.
        ("sort=handshake", "c007", 100),
        ("sort=traffic&reversed=true", "c009", 100),
        ("skip=200", "c200", 50),
        ("skip=900", "c200", 50),
        ("find=C24&sort=name&reversed=true", "c249", 10),
        ("sort=public_key&skip=-1&reversed=x", "c000", 100),
    ],
)
def test_the_server_sorts_and_turns_pages(cluster, serve, query, first, count):
    with_clients(cluster, {f"c{number:03}": None for number in range(250)})
    seen = {"c007": {"last_handshake": 9}, "c009": {"last_handshake": 8, "received_bytes": 1, "sent_bytes": 1}}
    cluster.nodes["vpn-1"].extra_status = {"clients": seen}
    address = serve()
    listed(address)
    rows = ask(address, f"clients?{query}")["clients"]["rows"]
    assert (rows[0]["id"], len(rows)) == (first, count)


def test_the_keyboard_searches_sorts_and_turns_pages(cluster, serve, page):
    with_clients(cluster, {f"c{number:03}": None for number in range(250)})
    page.open(serve())
    page.until("document.querySelector('#clients button')")
    assert page.ask("[...document.querySelectorAll('h2')].map((each) => each.id)")[0] == "clients-heading"
    assert page.ask("document.querySelectorAll('[data-kind=edit], #add:not([hidden])').length") == 0

    def press(selector, first):
        page.ask(f"document.querySelector('{selector}').focus()")
        page.key("Enter")
        page.until(f"document.querySelector('#clients button').textContent === '{first}'")

    press("#next", "c100")
    assert page.text("#pages span") == "101 to 200 of 250"
    press("#columns .address button", "c000")
    press("#columns .address button", "c249")
    assert page.ask("document.querySelector('[aria-sort=descending]').className") == "address"
    page.fill("#find", "c12")
    page.until("document.querySelector('#clients button').textContent === 'c129'")
    assert page.text("#clients-count").startswith("10 of 250 clients")
    assert page.problems == []


def test_clients_have_labels_endpoints_and_handshakes_but_no_keys(cluster, serve):
    with_clients(cluster, {"c1": "Zoë's\x1b laptop", "c2": None})
    put(cluster, "c2", "vpn-3")
    cluster.nodes["vpn-1"].extra_status = {"clients": {"c1": {"last_handshake": 1_700_000_000}}}
    address = serve()
    state = listed(address)
    waiting, laptop = state["clients"]["rows"]
    assert (waiting["id"], waiting["state"]) == ("c2", "waiting")
    assert (laptop["label"], laptop["endpoint"]) == ("Zoë's\\x1b laptop", ENDPOINT)
    assert laptop["handshake_ms"] == 1_700_000_000_000
    assert [lane["label"] for lane in state["past"]["lanes"]] == [None, laptop["label"]]
    shown = json.dumps([state, ask(address, "session?id=c1")])
    assert SEALED not in shown and KEY not in shown
    taken = event("OwnerChanged", 0, "vpn-2", session_id="c2", epoch=2, reason="FAILOVER")
    cluster.call(lambda: cluster.nodes["vpn-1"].add_event(**taken))
    moved = listed(address)["clients"]["rows"][0]
    assert (moved["gateway"], moved["state"]) == ("vpn-2", "unknown"), "the list must not contradict the lanes"


def test_many_clients_are_listed_infrequently_and_found_by_label(cluster, serve, monkeypatch):
    monkeypatch.setattr(clients, "FRESH_PER_CLIENT_S", 10)
    monkeypatch.setattr(clients, "CLIENTS_FRESH_S", 0)
    with_clients(cluster, {f"c{number:04}": f"Laptop {number}" for number in range(500)})
    address = serve()
    table = listed(address)["clients"]
    assert (table["total"], len(table["rows"])) == (500, clients.CLIENTS_SHOWN_MAX)
    calls = cluster.nodes["vpn-1"].calls
    calls.clear()
    for find in ("laptop 499", "10.8.1.245"):
        state = listed(address, find)
        assert [row["id"] for row in state["clients"]["rows"]] == ["c0499"]
        assert [lane["label"] for lane in state["past"]["lanes"]] == ["Laptop 499"]
    assert "read_table" not in [call[0] for call in calls]


def test_the_page_says_why_it_has_no_clients(cluster, serve):
    with_clients(cluster, {"c1": None})
    cluster.nodes["vpn-1"].failure = Unavailable(Reason.NO_QUORUM)
    address = serve()
    while (problem := ask(address, "state")["clients"]["problem"]) is None:
        pass
    assert "NO_QUORUM" in problem


def test_labels_are_rendered_as_text_and_fit_a_phone(cluster, serve, page):
    label = MARKUP + "x" * 80
    with_clients(cluster, {"c1": label})
    page.size(360, 740)
    page.open(serve())
    page.until("document.querySelector('#clients button')")
    page.ask("document.querySelector('#clients button').click()")
    page.until("!document.getElementById('session').hidden")
    for place in ("#clients button", "#names span", "#session h3"):
        assert page.ask(f"document.querySelector('{place}').textContent").startswith(label)
    assert ENDPOINT in page.ask("document.querySelector('#clients tr').textContent")
    assert page.ask("[document.images.length, document.documentElement.scrollWidth <= 360]") == [0, True]
    assert page.ask("document.querySelectorAll('#clients bdi, #names bdi, #session bdi').length") == 3
    assert page.text("#clients .state") == "enabled", "its gateway does not report it, which is no fault"
    page.size(1280, 740)  # The label now squeezes the other columns.
    assert page.ask(LINES_OF_NUMBERS) == [1, 1]
    assert page.problems == []


def test_clients_show_their_traffic_and_when_they_expire(cluster, serve, page):
    with_clients(cluster, {"c1": None, "c2": None})
    entries = dict(cluster.nodes["vpn-1"].shared_table.entries)
    entries |= storing(entries, "c1", Expiry(KEY, int(time.time()) + 5 * 86_400))
    entries |= expiring(entries, "c2", Expiry(KEY, int(time.time()) - 3 * 86_400))
    for node in cluster.nodes.values():
        node.shared_table = Table(2, {name: value for name, value in entries.items() if value is not None})
    cluster.nodes["vpn-1"].extra_status = {"clients": {"c1": {"received_bytes": 2_048, "sent_bytes": 0}}}
    page.size(1280, 900)
    page.open(serve())
    page.until("document.querySelector('#clients button')")
    first, second = page.ask("[...document.querySelectorAll('#clients tr')].map((row) => row.innerText)")
    assert "in 5 days" in first and f"{byte_size(2_048)} received" in first and "0 B sent" in first
    assert "expired" in second and "3 days ago" in second
    assert page.problems == []
