"""`raftstore status` and the page mention an event while it matters, and a disputed probe once."""

from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from raftstore.manage.status.remarks import remarks
from raftstore.wireguard.probe.blame import Probe
from raftstore.wireguard.probe.messages import ProbeMessages
from raftstore.wireguard.probe.notice import ProbeCheck
from tests.support.statuses import node_status

MINUTE_MS = 60_000
NOW_MS = 5_000 * MINUTE_MS  # The node's clock is far from this machine's.


def status_of(node, **keys):
    return node_status(node, wall_ms=NOW_MS, **keys)


def remarks_on_events(minutes_ago):
    times = {kind: NOW_MS - minutes * MINUTE_MS for kind, minutes in minutes_ago.items()}
    return [remark.partition(". ")[0] for remark in remarks({"a": status_of("a", last_event_ms=times)})]


@pytest.mark.parametrize(
    ("minutes_ago", "expected"),
    [
        ({"DISK_SHORT": 9, "DISK_SHORT_OVER": 2, "AUDIT_DISK": 8, "AUDIT_DISK_RECOVERED": 2}, []),
        ({"DISK_SHORT": 3_000, "DISK_SHORT_OVER": 4_000}, ["a reports DISK_SHORT (for 2.1 d)"]),
        ({"AUDIT_WRITER_DIED": 180}, ["a reports AUDIT_WRITER_DIED (for 3 h)"]),
        ({"LOOP_STALLED": 59}, ["a reports LOOP_STALLED (59 min ago)"]),
        ({"LOOP_STALLED": 61}, []),
        ({"STATES_DIFFER": 23 * 60}, ["a reports security events: STATES_DIFFER (23 h ago)"]),
        ({"STATES_DIFFER": 25 * 60}, []),
        (
            {"AUDIT_SLOW": 2, "NODE_FENCED": 3},
            ["a reports security events: NODE_FENCED (3 min ago)", "a reports AUDIT_SLOW (2 min ago)"],
        ),
    ],
)
def test_an_event_is_mentioned_while_it_matters(minutes_ago, expected):
    assert remarks_on_events(minutes_ago) == expected


def test_past_events_come_after_current_problems():
    views = {"a": status_of("a", last_event_ms={"AUDIT_SLOW": NOW_MS}), "b": status_of("b", warnings=["no route"])}
    assert [remark[:9] for remark in remarks(views)] == ["b warns: ", "a reports"]


def dispute(prober, target, explanation="", *, is_holder=False):
    sentences = ProbeMessages(SimpleNamespace(), ip_address("192.0.2.1"), [], [], is_holder, explanation)
    return sentences.dispute(Probe(prober, target, next(check for check in ProbeCheck if check.step == "forwarding")))


def test_a_disputed_probe_is_printed_once_in_the_words_of_its_target():
    """Only the target knows its own firewall."""
    at_a, at_b = dispute("b", "a", "open the firewall of a"), dispute("a", "b", "open the firewall of b")
    views = {
        "a": status_of("a", warnings=[dispute("a", "b"), at_a, "no route"]),
        "b": status_of("b", warnings=[at_b, dispute("b", "a"), "no route"]),
    }
    expected = [f"a and b warn: {at_b}", f"a and b warn: {at_a}", "a and b warn: no route"]
    assert sorted(remarks(views)) == sorted(expected)


def test_a_dispute_is_printed_if_only_the_prober_reports_it():
    views = {"a": status_of("a", warnings=[dispute("a", "b")]), "b": status_of("b")}
    assert remarks(views) == [f"a warns: {dispute('a', 'b')}"]


def blocked(node, prober, *, is_holder=False):
    """A gateway whose firewall drops forwarded packets."""
    finding = f"the firewall of {node} blocks clients"
    warnings = [finding, dispute(prober, node, finding, is_holder=is_holder)]
    return status_of(node, warnings=warnings, probed={"forwarding": "disputed"})


def test_a_fault_of_both_gateways_is_reported_once_for_each_and_without_a_move():
    views = {"a": blocked("a", "b", is_holder=True), "b": blocked("b", "a")}
    assert remarks(views) == ["a warns: the firewall of a blocks clients", "b warns: the firewall of b blocks clients"]


def test_a_fault_of_the_holder_alone_is_reported_once_and_with_a_move():
    views = {"a": blocked("a", "b", is_holder=True), "b": status_of("b", probed={"forwarding": "passes"})}
    finding, probe = remarks(views)
    assert finding == "a warns: the firewall of a blocks clients"
    assert "firewall" not in probe and probe.endswith("run `raftstore wireguard move --to b`")


def test_a_prober_whose_only_warning_is_the_dispute_refers_to_the_target():
    views = {"a": status_of("a", warnings=[dispute("a", "b")]), "b": blocked("b", "a")}
    _, probe = remarks(views)
    assert probe.startswith("a and b warn: the probe from a to b") and probe.endswith("; see the warning for b")
