"""A session's history has the changes of its client, and says if anything may be missing."""

import pytest

from raftstore.audit.lines import GAP_EVENT
from raftstore.errors import Unavailable
from raftstore.page import lanes, trails, watch
from raftstore.types import Reason
from tests.page.rig import ask, listed, with_clients
from tests.support.page_events import event

pytestmark = pytest.mark.real_clock

COMMAND = "raftstore audit tail --session dave"
CREATED = event("SessionCreated", 0, session_id="dave")
ROAMED = event("Reattached", 1, session_id="dave")
OTHER = event("Reattached", 1, session_id="other")
GAP = {"event": GAP_EVENT}


def record(cluster, *events):
    for node in cluster.nodes.values():
        for each in events:
            cluster.call(lambda node=node, each=each: node.add_event(**each))


def changed(entries):
    return event("TableChanged", 0, asked_by="ann", detail=f"version=1 {entries}")


@pytest.fixture
def few_events(monkeypatch):
    monkeypatch.setattr(lanes, "EVENTS_MAX", 6)
    monkeypatch.setattr(trails, "EVENTS_MAX", 6)
    monkeypatch.setattr(watch, "HISTORY_MAX", 3)


def explained(page):
    """Return what the details of dave show, after one more poll."""
    page.ask("ask().then(() => explain('dave'))")
    return page.ask("$('session').innerText")


@pytest.mark.parametrize("is_open", [True, False], ids=["page open", "page opened later"])
@pytest.mark.parametrize(
    "later",
    [[*[OTHER] * 5, ROAMED], [ROAMED] * 2, [GAP, ROAMED], [GAP, CREATED]],
    ids=["many events", "many of its own", "gap", "gap before its second life"],
)
def test_a_history_without_its_beginning_names_the_command(few_events, cluster, serve, page, later, is_open):
    record(cluster, CREATED, ROAMED)
    if is_open:
        page.open(serve())
        assert "is created" in explained(page) and COMMAND not in explained(page)
    record(cluster, *later)
    if not is_open:
        page.open(serve())
    assert COMMAND in explained(page) and "Older events" in explained(page)


@pytest.mark.parametrize("cause", ["unreadable trail", "no majority", "no answer"])
def test_a_history_that_may_lack_its_end_says_so(cluster, address, page, monkeypatch, cause):
    async def unreadable(*_, **__):
        raise Unavailable(Reason.NO_QUORUM)
        yield

    record(cluster, CREATED)
    page.open(address)
    assert COMMAND not in explained(page)
    if cause == "no answer":
        cluster.stop()
    for node in cluster.nodes.values():
        if cause == "no majority":
            node.leader = None
        if cause == "unreadable trail":
            monkeypatch.setattr(node, "events", unreadable)
    if cause == "unreadable trail":
        record(cluster, ROAMED)
    assert COMMAND in explained(page) and "Newer events" in explained(page)


def test_the_lanes_begin_where_the_kept_events_do(few_events, cluster, address):
    now_ms = ask(address, "state")["now_ms"]
    record(cluster, *(OTHER | {"wall_ms": now_ms - 9_000 + number} for number in range(8)))
    assert ask(address, "state")["past"]["begin_ms"] == now_ms - 9_000 + 2


def test_the_history_has_the_changes_of_the_client(cluster, serve, page):
    with_clients(cluster, {"dave": None})
    story = {
        "+wireguard/dave +wireguard-until/dave": "is added",
        "+wireguard/dave": "its keys, addresses or access list change",
        "+wireguard-label/dave": "its label changes",
        "+wireguard-until/dave": "its expiry date changes",
        "-wireguard/dave +wireguard-off/dave": "is disabled",
        "-wireguard-off/dave +wireguard/dave": "is enabled",
        "-wireguard/dave +wireguard-off/dave -wireguard-until/dave +wireguard-ended/dave": "expires",
        "-wireguard-off/dave -wireguard-ended/dave": "is removed",
        "+wireguard/dave +wireguard/eve": "is added",
    }
    record(cluster, changed("+wireguard/dave2"), *map(changed, story))
    page.open(serve())
    explained(page)
    shown = page.ask("[...$('history').querySelectorAll('span')].map((each) => each.textContent)")
    assert shown[::-1] == [f"{words}, asked by ann" for words in story.values()]


def test_a_write_after_a_gap_is_not_called_an_addition(cluster, serve):
    with_clients(cluster, {"dave": None})
    record(cluster, GAP, changed("+wireguard/dave"))
    address = serve()
    listed(address)
    assert [words for _, words in ask(address, "session?id=dave")["history"]] == ["is added or changed, asked by ann"]
