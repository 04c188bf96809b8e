"""A client's details say who added it, and never name somebody who merely changed it."""

import pytest

from raftstore.page import origins
from raftstore.page.origins import Origins
from tests.page.rig import ask, listed, with_clients
from tests.support.page_events import T0, event

GAP = {"event": "AuditGap"}
CREATED = event("SessionCreated", 0, session_id="alice")
ENDED = event("Terminated", 0, session_id="alice")


def changed(by, entries="+wireguard/alice"):
    return event("TableChanged", 0, asked_by=by, detail=f"version=1 {entries}")


@pytest.mark.parametrize(
    ("events", "by"),
    [
        ([changed("ann"), changed("ben"), CREATED], "ann"),
        ([changed("ann"), changed("ben", "-wireguard/alice +wireguard-off/alice")], "ann"),
        ([changed("ann"), changed("ann", "-wireguard/alice"), changed("ben")], "ben"),
        ([changed("ann", "+wireguard/alice2 +wireguard-label/alice")], None),
        ([changed("ann"), GAP], None),
        ([GAP, changed("ann"), CREATED], "ann"),
        ([GAP, changed("ben"), ENDED, CREATED], None),
        ([GAP, changed("ben", "-wireguard-off/alice +wireguard/alice"), CREATED], None),
        ([event("Restored", 0), changed("ben")], None),
    ],
)
def test_only_the_addition_counts(events, by):
    found = Origins()
    for each in events:
        found.read(each)
    assert found.of("alice") == (by and (by, T0))


@pytest.mark.real_clock
def test_the_details_name_the_origin_or_say_why_not(cluster, serve, monkeypatch):
    def origin(address, name):
        listed(address)
        while "Searching" in str(found := ask(address, f"session?id={name}")["origin"]):
            pass
        return found

    with_clients(cluster, {"alice": None, "bob": None})
    for each in (changed("ann"), CREATED):
        cluster.call(lambda each=each: cluster.nodes["vpn-1"].add_event(**each))
    address = serve()
    assert origin(address, "alice") == {"by": "ann", "at_ms": T0}
    assert origin(address, "bob") == {"why": "The audit trail no longer says who added it."}
    monkeypatch.setattr(origins, "ORIGIN_EVENTS_MAX", 1)
    assert origin(serve(), "alice")["why"].endswith("raftstore audit tail --session alice")
