"""Alerts for events depend on their severity and their time."""

import re
from collections import Counter

import pytest

from raftstore.node.http.metrics import ApiMetrics
from raftstore.protocol.event_kinds import SEVERITIES, Severity
from tests.support.prometheus import RULES, Recording
from tests.support.statuses import node_status

pytestmark = pytest.mark.real_clock

INTERVAL_S = 30
CLOCK_OFFSET_S = 86_400  # The node's clock is wrong, which must not matter.
FENCED = "fenced_sessions"
GRAVE = ("STATE_DIVERGENCE", "NODE_FENCED", FENCED)
PAGES = 'severity="page",alertname!="RaftstoreNoNodeAnswers",alertname!="RaftstoreNoMajority"'
GRAVE_ALERTS = ["RaftstoreHistoriesDiffer", "RaftstoreSecurityEvent", "RaftstoreSessionsFenced"]


class Scraped:
    """One node scraped by Prometheus."""

    def __init__(self, directory):
        self.recording = Recording(directory, INTERVAL_S)
        self._incarnation = 0
        self.restart()

    def restart(self):
        self._incarnation += 1
        self._counters = Counter()
        self._times = {}

    def report(self, *kinds, minutes_ago=0):
        for kind in kinds:
            self._counters[kind if kind == FENCED else f"event:{kind}"] += 1
            self._times[kind] = self._wall_ms() - minutes_ago * 60_000

    def run(self, minutes, *, is_reached=True):
        for _ in range(int(minutes * 60 / INTERVAL_S)):
            self.recording.scrape({"vpn-1": ApiMetrics(self._status).page().decode() if is_reached else None})

    def _wall_ms(self):
        return (CLOCK_OFFSET_S + self.recording.now_s + INTERVAL_S) * 1_000

    def _status(self):
        return node_status(
            incarnation=str(self._incarnation),
            role="leader",
            counters=self._counters,
            wall_ms=self._wall_ms(),
            last_event_ms={kind: wall_ms for kind, wall_ms in self._times.items() if kind != FENCED},
            last_fenced_ms=self._times.get(FENCED),
        )


@pytest.fixture
def node(tmp_path):
    node = Scraped(tmp_path)
    node.run(2)
    return node


def test_each_kind_raises_the_severity_of_the_table(tmp_path):
    node = Scraped(tmp_path)
    node.report(*SEVERITIES)
    node.run(1)
    wanted = [f"{kind} {severity}" for kind, severity in SEVERITIES.items() if severity is not Severity.INFO]
    node.recording.assert_raised(wanted, by="kind,severity")


def test_good_news_and_a_paused_witness_do_not_page(node):
    node.report("LOOP_STALLED", "DISK_SHORT_OVER", "AUDIT_DISK_RECOVERED", "SNAPSHOT_INSTALLED")
    node.run(1)
    node.recording.assert_raised(["LOOP_STALLED ticket"], by="kind,severity")


def test_a_gap_in_the_scrapes_does_not_page_for_old_events(node):
    node.report(*GRAVE)
    node.run(19)
    quiet_since_s = node.recording.now_s
    node.run(1, is_reached=False)
    node.run(9)
    node.recording.assert_raised(GRAVE_ALERTS, only=PAGES)
    node.recording.assert_raised([], only=PAGES, since_s=quiet_since_s)


def test_an_event_during_a_gap_pages_when_the_gap_ends(node):
    node.report(*GRAVE)
    node.run(10, is_reached=False)
    node.run(1)
    node.recording.assert_raised(GRAVE_ALERTS, only=PAGES)


def test_a_restart_delays_no_page(node):
    node.report(*GRAVE, *GRAVE)
    node.run(20)
    restart_s = node.recording.now_s
    node.recording.assert_raised([], only=PAGES, since_s=restart_s - 60)
    node.restart()
    node.report(*GRAVE)
    node.run(1)
    node.recording.assert_raised(GRAVE_ALERTS, only=PAGES, since_s=restart_s)


def test_a_page_outlives_the_process_that_caused_it(node):
    node.report(*GRAVE)
    node.run(0.5)
    node.run(5, is_reached=False)
    node.recording.assert_raised(GRAVE_ALERTS, only=PAGES, since_s=node.recording.now_s - 60)


def test_a_new_prometheus_does_not_page_for_old_events(tmp_path):
    node = Scraped(tmp_path)
    node.report(*GRAVE, minutes_ago=60)
    node.run(3)
    node.recording.assert_raised([], only=PAGES)


def test_every_page_names_a_command_or_a_part_of_the_manual():
    pages = [rule for rule in RULES.read_text().split("- alert: ") if "labels: { severity: page" in rule]
    remedy = re.compile(r"description: .*(`raftstore \w+|in the manual)")
    assert len(pages) > 10
    assert [rule.split()[0] for rule in pages if not remedy.search(rule)] == []
