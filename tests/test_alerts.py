"""The packaged alert rules agree with `raftstore status`, and page for an outage but not for anything less.

Each case changes the statuses of real nodes. The verdict and the metrics are then derived from the same statuses. A
second cluster, which is always healthy, shares the job in Prometheus.
"""

import asyncio
import re

import pytest

from raftstore import local_cluster
from raftstore.manage.status.causes import Cause
from raftstore.manage.status.verdict import problems
from raftstore.manage.views import Unanswered
from raftstore.node.http.metrics import ApiMetrics, describe_metrics
from raftstore.testing.waiting import until
from tests.support.prometheus import METRICS_IN_RULES, RULES, Recording, promtool
from tests.support.statuses import address_status, lease_status, peer_status

pytestmark = pytest.mark.real_clock

NODES = ("vpn-1", "vpn-2", "vpn-3")
PAGES = 'severity="page"'
PAGE_WITHIN_S = 40
UNANSWERED_PAGE_WITHIN_S = 90
DEPARTED_COUNT_S = 60  # How long a gateway counts departed clients as unanswered.
LONGEST_WAIT_S = 320  # of any rule but that for drains
FORGOTTEN_DRAIN_S = 1_200
SCRAPES = 8  # of each case. More would only cost time.
PASSING = {"handshake": "passes", "tunnel": "passes", "forwarding": "passes"}
GATEWAY = {
    "clients": {},
    "client_counts": {"connected": 0, "refused": 0},
    "warnings": [],
    "mode": "floating",
    "settings": {"port": "51820"},
    "fitness": "healthy",
    "trouble": None,
    "probed": PASSING,
    "traffic": {"is_answering": False, "unanswered_clients": 0, "silent_clients": 0},
}

AWAY = None  # used instead of the changes to a node's status
ALONE = {"quorum": False, "role": "candidate", "ready": False, "lease_remaining_ms": 0}
NEW = ALONE | {"role": "new", "cluster_id": "", "peers": [], "nodes": [], "fitness": "unable"}
WITNESS = {"is_witness": True, "ready": False, "lease_remaining_ms": 0}
UNABLE = {"fitness": "unable", "trouble": "it is broken", "warnings": ["it goes on"]}
FAILS_PROBE = UNABLE | {"fitness": "doubtful", "probed": PASSING | {"forwarding": "fails"}}
FORWARDING_CLOSED = {"probed": PASSING | {"forwarding": "closed"}}
LEAVES_CLIENTS = {"ready": False, "not_ready": "it is broken", "warnings": []}
REFUSES = {"clients": {"alice": {"problem": "wrong key"}}, "client_counts": {"connected": 0, "refused": 1}}
FULL_TABLE = {
    "conntrack_full": ["vpn-3"],
    "nodes": [lease_status("vpn-3", sessions=2)],
}
FULL_DISK = {"name": "disk", "verdict": "problem", "detail": "it is full", "remedy": ""}


def address(state, epoch=1):
    return {"address": address_status(state, epoch=epoch, announced_at=None, problem="the cloud refuses")}


def traffic(unanswered, *, silent=0, is_answering=False):
    return {"traffic": {"is_answering": is_answering, "unanswered_clients": unanswered, "silent_clients": silent}}


def events(*kinds):
    return {"wall_ms": 1_000, "last_event_ms": dict.fromkeys(kinds, 1_000)}


def apart_from(node_id):
    return {"peers": [peer_status("vpn-1"), peer_status(node_id, connected=False)]}


def without(node_id, sessions):
    """What the others report about a node that is gone."""
    peers = [peer_status(node_id, connected=False)]
    return {"peers": peers, "nodes": [lease_status(node_id, live=False, sessions=sessions)]}


@pytest.fixture(scope="module")
def real():
    """The statuses of three real nodes, with the leader as vpn-1."""

    async def main():
        async with local_cluster(3) as nodes:
            await until(lambda: all(len(node.status()["nodes"]) == 3 for node in nodes.values()))
            await until(lambda: all(peer["connected"] for node in nodes.values() for peer in node.status()["peers"]))
            return {name: node.status() for name, node in nodes.items()}

    statuses = asyncio.run(main())
    calm = {"counters": {}, "histograms": {}, "chain_index": 1, "chain_head": "00", "role": "follower"}
    calm |= events() | {"last_fenced_ms": None, "voters": list(NODES)}
    return {name: status | calm | ({"role": "leader"} if name == "vpn-1" else {}) for name, status in statuses.items()}


@pytest.fixture
def gateways(real):
    """vpn-1 holds the virtual IP and has a client."""
    holder = address("announced") | {"client_counts": {"connected": 1, "refused": 0}}
    return {name: status | GATEWAY | (holder if name == "vpn-1" else {}) for name, status in real.items()}


def changed(statuses, changes):
    pairs = zip(statuses.items(), changes, strict=True)
    return {name: Unanswered("away") if change is AWAY else status | change for (name, status), change in pairs}


def with_drained(statuses, *drained):
    leases = [lease | {"draining": lease["node"] in drained} for lease in statuses["vpn-1"]["nodes"]]
    return changed(statuses, [{"nodes": leases} | ({"ready": False} if name in drained else {}) for name in statuses])


def pages_of(views):
    return {
        name: None if isinstance(v, Unanswered) else ApiMetrics(v.copy).page().decode() for name, v in views.items()
    }


def recorded(directory, before, after, duration_s):
    """One scrape of `before`, and then `after` for the given time."""
    other = {f"other-{name}": status | {"cluster": "other", "cluster_id": "1"} for name, status in before.items()}
    recording = Recording(directory, interval_s=duration_s // SCRAPES)
    for views in (before, after):
        recording.scrape(pages_of(views | other))
    recording.hold(duration_s)
    return recording


def causes_in(views):
    return {problem.cause for problem in problems(views)}


def test_prometheus_accepts_the_rules():
    promtool("check", "rules", str(RULES))


def test_the_alerts_name_exactly_the_causes_of_the_verdict():
    """The exception is in a file on the operator's machine, which no node exports."""
    assert set(re.findall(r"labels: .*cause: (\w+)", RULES.read_text())) == set(Cause) - {Cause.REVOCATION_UNENFORCED}


def test_every_metric_in_the_rules_exists():
    """A rule with a misspelled metric would never fire."""
    suffixes = {"counter": ["_total"], "histogram": ["_bucket", "_count"]}
    known = {metric.name + suffix for metric in describe_metrics() for suffix in suffixes.get(metric.type, [""])}
    assert len(METRICS_IN_RULES) > 20
    assert METRICS_IN_RULES - known == {"up"}


def test_the_metrics_report_the_release(real):
    status = real["vpn-1"]
    assert f'raftstore_release_info{{release="{status["release"]}"}} 1.0' in pages_of(real)["vpn-1"]


@pytest.mark.parametrize(
    ("cause", "changes"),
    [
        (Cause.TWO_CLUSTERS, ({}, {}, {"cluster_id": "f" * 32})),
        (Cause.TWO_HOLDERS, ({}, address("announced", 2), {})),
        (Cause.NO_NODE_ANSWERS, (AWAY, AWAY, AWAY)),
        (Cause.HISTORIES_DIFFER, ({}, {}, {"chain_head": "01", **events("STATES_DIFFER")})),
        (Cause.NO_MAJORITY, (AWAY, AWAY, ALONE)),
        (Cause.CERTIFICATE_EXPIRED, ({}, {}, {"certificate_end_ms": 1})),
        (Cause.VIRTUAL_IP_UNANNOUNCED, (address("failed"), {}, {})),
        (Cause.NO_GATEWAY_FIT, (UNABLE, UNABLE, FAILS_PROBE)),
        (Cause.NO_GATEWAY_FIT, (FAILS_PROBE, FAILS_PROBE, FAILS_PROBE)),
        (Cause.HOLDER_FAILS_PROBE, (FAILS_PROBE, {}, {})),
        (Cause.CONNTRACK_FULL, (FULL_TABLE, FULL_TABLE, FULL_TABLE)),
        (Cause.SESSIONS_WAIT, (without("vpn-3", 2), without("vpn-3", 2), AWAY)),
    ],
)
def test_an_outage_or_a_broken_promise_pages_soon(tmp_path, gateways, cause, changes):
    views = changed(gateways, changes)
    assert cause in causes_in(views)
    recorded(tmp_path, gateways, views, PAGE_WITHIN_S).assert_raised([cause], by="cause", only=f'{PAGES},cause!=""')


@pytest.mark.parametrize(
    ("cause", "changes"),
    [
        (Cause.NOT_BOOTSTRAPPED, (NEW, NEW, NEW)),
        (Cause.GATEWAYS_DIFFER, ({}, {}, {"mode": "shared"})),
        (Cause.GATEWAYS_DIFFER, ({}, {}, {"settings": {"port": "51821"}})),
        (Cause.CLIENTS_REFUSED, ({}, {}, REFUSES)),
        (Cause.DOCTOR_OBJECTS, ({}, {}, {"doctor": [FULL_DISK]})),
        (Cause.NODE_AWAY, (without("vpn-3", 0), without("vpn-3", 0), AWAY)),
        (Cause.LINK_MISSING, ({}, apart_from("vpn-3"), apart_from("vpn-2"))),
        (Cause.GATEWAY_UNFIT, ({}, UNABLE | LEAVES_CLIENTS, UNABLE | LEAVES_CLIENTS)),
        (Cause.GATEWAY_UNFIT, ({}, {}, FAILS_PROBE | LEAVES_CLIENTS)),
        (Cause.NODE_NOT_READY, ({}, {}, ALONE)),
        (Cause.GATEWAY_WARNS, ({"warnings": ["a route is missing"]}, {}, {})),
    ],
)
def test_what_only_threatens_a_failover_is_a_ticket(tmp_path, gateways, cause, changes):
    views = changed(gateways, changes)
    assert causes_in(views) == {cause}
    recording = recorded(tmp_path, gateways, views, LONGEST_WAIT_S)
    recording.assert_raised([f"ticket {cause}"], by="severity,cause", only='alertname!="RaftstoreNoLease"')


@pytest.mark.parametrize(
    ("changes", "is_outage"),
    [
        pytest.param((traffic(2), {}, {}), True, id="two clients"),
        pytest.param((traffic(1), traffic(1), {}), True, id="one client at each of two gateways"),
        pytest.param((traffic(1) | FORWARDING_CLOSED, {}, {}), True, id="one client and a closed step"),
        pytest.param((traffic(1), FAILS_PROBE, FORWARDING_CLOSED), False, id="one client at a gateway that passes"),
        pytest.param((traffic(1) | {"probed": dict.fromkeys(PASSING, "unknown")}, {}, {}), False, id="not probed"),
        pytest.param((traffic(9), traffic(0, is_answering=True), {}), False, id="another gateway answers"),
        pytest.param((traffic(0, silent=9) | {"probed": PASSING | {"tunnel": "closed"}}, {}, {}), False, id="left"),
        pytest.param((traffic(0, silent=5), traffic(0, silent=5), {}), True, id="many silent clients"),
        pytest.param((traffic(0, silent=1) | {"probed": PASSING | {"handshake": "disputed"}}, {}, {}), True, id="deaf"),
    ],
)
def test_unanswered_clients_page_when_the_verdict_names_them(tmp_path, gateways, changes, is_outage):
    """The other cluster of the job answers its clients."""
    views = changed(gateways, changes)
    assert (Cause.CLIENTS_UNANSWERED in causes_in(views)) == is_outage
    before = changed(gateways, (traffic(0, is_answering=True), {}, {}))
    recording = recorded(tmp_path, before, views, 2 * UNANSWERED_PAGE_WITHIN_S)
    recording.assert_raised(["local clients_unanswered"] if is_outage else [], by="cluster,cause", only=PAGES)


@pytest.mark.parametrize(("sessions", "alerts"), [(0, ["RaftstoreClientsUnanswered"]), (1, [])])
def test_a_gateway_that_measures_no_traffic_may_answer_the_clients_that_it_has(tmp_path, gateways, sessions, alerts):
    views = changed(gateways, (traffic(2), {"sessions_owned": sessions}, {}))
    del views["vpn-2"]["traffic"]
    recorded(tmp_path, gateways, views, 2 * UNANSWERED_PAGE_WITHIN_S).assert_raised(alerts)


@pytest.mark.parametrize(
    ("phases", "alerts"),
    [
        pytest.param([(2, DEPARTED_COUNT_S), (0, 60)], [], id="two laptops are closed"),
        pytest.param(
            [(2, 30), (0, 5), (2, UNANSWERED_PAGE_WITHIN_S - 50)], ["RaftstoreClientsUnanswered"], id="a move"
        ),
    ],
)
def test_the_wait_for_unanswered_clients_outlasts_departures_and_moves(tmp_path, gateways, phases, alerts):
    """A phase is a number of unanswered clients, and the seconds from its first scrape to its last one."""
    recording = Recording(tmp_path)
    for unanswered, duration_s in phases:
        recording.scrape(pages_of(changed(gateways, (traffic(unanswered), {}, {}))))
        recording.hold(duration_s)
    recording.assert_raised(alerts)


@pytest.mark.parametrize(("home", "away"), [("vpn-1", 0), (None, 0), ("vpn-2", 1)])
def test_the_metrics_report_trials_of_the_virtual_ip(gateways, home, away):
    gateways["vpn-1"]["address"] |= {"home": home, "tried": ["vpn-2", "vpn-3"]}
    pages = pages_of(gateways)
    assert f"raftstore_virtual_ip_away {away}.0" in pages["vpn-1"]
    assert "raftstore_virtual_ip_tried_gateways 2.0" in pages["vpn-1"]
    assert "raftstore_virtual_ip_" not in pages["vpn-2"]


@pytest.mark.parametrize(
    ("third", "duration_s", "has_standby"),
    [
        ("witness", FORGOTTEN_DRAIN_S, False),
        ("witness", LONGEST_WAIT_S, False),
        ("no gateway", FORGOTTEN_DRAIN_S, False),
        ("gateway", FORGOTTEN_DRAIN_S, True),
    ],
)
def test_a_drain_of_the_last_standby_is_a_ticket_if_it_lasts(tmp_path, real, gateways, third, duration_s, has_standby):
    if third != "gateway":
        gateways["vpn-3"] = real["vpn-3"] | (WITNESS if third == "witness" else {})
    views = with_drained(gateways, "vpn-2")
    assert causes_in(views) == (set() if has_standby else {"no_standby"})
    alerts = [] if has_standby or duration_s < FORGOTTEN_DRAIN_S else ["ticket no_standby vpn-2"]
    recorded(tmp_path, gateways, views, duration_s).assert_raised(alerts, by="severity,cause,instance")


def test_a_standby_that_only_prometheus_misses_still_counts(tmp_path, gateways):
    views = changed(with_drained(gateways, "vpn-2"), ({}, {}, AWAY))
    recorded(tmp_path, gateways, views, FORGOTTEN_DRAIN_S).assert_raised(["RaftstoreSilent"])


@pytest.mark.parametrize(("kind", "alerts"), [({}, ["RaftstoreNoStandby"]), ({"strategy": "sticky", "peers": []}, [])])
def test_drained_nodes_without_gateways_are_a_ticket_unless_they_are_sticky(tmp_path, real, kind, alerts):
    before = changed(real, (kind, kind, kind))
    recorded(tmp_path, before, with_drained(before, "vpn-2", "vpn-3"), FORGOTTEN_DRAIN_S).assert_raised(alerts)


def test_unserved_sessions_are_a_ticket(tmp_path, real):
    views = changed(real, ({}, {}, {"sessions_unserved": 1}))
    assert causes_in(views) == {Cause.SESSIONS_UNSERVED}
    recording = recorded(tmp_path, real, views, LONGEST_WAIT_S)
    recording.assert_raised(["ticket sessions_unserved"], by="severity,cause")


@pytest.mark.parametrize(
    ("live", "ended", "alerts"),
    [
        (0, 50, []),  # These two are as full as a cluster gets while it can forget ended sessions.
        (70, 15, []),
        (10, 81, ["RaftstoreEndedSessionsPileUp"]),
        (71, 20, ["RaftstoreManySessions"]),
    ],
)
def test_the_session_limit_raises_an_alert_before_it_is_reached(tmp_path, real, live, ended, alerts):
    counts = {"sessions_total": live + ended, "sessions_ended": ended, "sessions_max": 100}
    recorded(tmp_path, real, changed(real, (counts, counts, counts)), LONGEST_WAIT_S).assert_raised(alerts)


@pytest.mark.parametrize(
    ("free_bytes", "alerts"),
    [
        pytest.param(-1, [], id="a starting node has not measured it yet"),
        pytest.param(0, ["RaftstoreDiskFillsUp"], id="full"),
        pytest.param((512 << 20) - 1, ["RaftstoreDiskFillsUp"], id="nearly full"),
        pytest.param(512 << 20, [], id="enough"),
    ],
)
def test_disk_space_pages_only_if_it_is_known_to_be_low(tmp_path, real, free_bytes, alerts):
    views = changed(real, ({}, {}, {"counters": {"disk_free_bytes": free_bytes}}))
    recorded(tmp_path, real, views, PAGE_WITHIN_S).assert_raised(alerts, only=PAGES)


@pytest.mark.parametrize(("left", "alerts"), [(1, []), (0, ["RaftstoreNoWorkers"])])
def test_the_loss_of_all_workers_raises_an_alert(tmp_path, real, left, alerts):
    before, after = (changed(real, ({}, {}, {"workers_connected": count})) for count in (2, left))
    recorded(tmp_path, before, after, LONGEST_WAIT_S).assert_raised(alerts)


def test_a_refused_worker_group_is_a_ticket(tmp_path, real):
    views = changed(real, ({}, {"worker_group_problem": None}, {"worker_group_problem": "no such group"}))
    assert causes_in(views) == {Cause.WORKER_GROUP_REFUSED}
    recording = recorded(tmp_path, real, views, LONGEST_WAIT_S)
    recording.assert_raised(["ticket worker_group_refused"], by="severity,cause")


def test_an_incomplete_audit_trail_is_a_ticket(tmp_path, real):
    views = changed(real, ({}, {}, {"audit_problem": "a file was truncated"}))
    assert causes_in(views) == {Cause.AUDIT_INCOMPLETE}
    recording = recorded(tmp_path, real, views, LONGEST_WAIT_S)
    recording.assert_raised(["ticket audit_incomplete vpn-3"], by="severity,cause,instance")


def audit_space(room_gib, growth_gib):
    return {"counters": {"audit_room_bytes": int(room_gib * 2**30), "audit_growth_bytes": int(growth_gib * 2**30)}}


@pytest.mark.parametrize(
    ("space", "duration_s", "causes", "alerts"),
    [
        (audit_space(3, 4), LONGEST_WAIT_S + 40, {Cause.AUDIT_FILLS_DISK}, ["ticket RaftstoreAuditFillsDisk vpn-3"]),
        (audit_space(3, 4), 240, {Cause.AUDIT_FILLS_DISK}, []),
        (audit_space(5, 4), LONGEST_WAIT_S + 40, set(), []),
        (audit_space(0, 0), PAGE_WITHIN_S, set(), ["page RaftstoreDiskFillsUp vpn-3"]),
        (audit_space(0.1, 1), PAGE_WITHIN_S, {Cause.AUDIT_FILLS_DISK}, ["page RaftstoreDiskFillsUp vpn-3"]),
        (audit_space(0.1, 0), LONGEST_WAIT_S + 40, set(), []),
    ],
    ids=["less than a week", "only briefly", "more than a week", "full", "less than a day", "small but enough"],
)
def test_the_audit_disk_raises_a_ticket_before_it_pages(tmp_path, real, space, duration_s, causes, alerts):
    """The other nodes report no figures, as those of the last release."""
    views = changed(real, ({}, {}, space))
    assert causes_in(views) == causes
    recorded(tmp_path, real, views, duration_s).assert_raised(alerts, by="severity,alertname,instance")


@pytest.mark.parametrize(("holder", "alerts"), [({}, []), (REFUSES, ["RaftstoreAllClientsRefused"])])
def test_refused_clients_page_if_no_other_one_is_served(tmp_path, gateways, holder, alerts):
    recording = recorded(tmp_path, gateways, changed(gateways, (holder, REFUSES, {})), 80)
    recording.assert_raised([*alerts, "RaftstoreClientsRefused"])


@pytest.mark.parametrize(
    "changes",
    [
        ({}, {}, {}),
        (address("announcing"), {}, {}),
        ({}, {}, {"probed": dict.fromkeys(PASSING, "unknown")}),
        ({}, {}, {"ready": False, "nodes": [{"node": "vpn-3", "live": True, "draining": True, "sessions": 0}]}),
        ({}, {}, events("NODE_REMOVED", "SNAPSHOT_INSTALLED")),
    ],
    ids=["healthy", "slow announcement", "not probed", "drained", "removed"],
)
def test_two_clusters_in_one_job_raise_nothing(tmp_path, gateways, changes):
    recorded(tmp_path, gateways, changed(gateways, changes), LONGEST_WAIT_S).assert_raised([])


def test_a_leader_that_only_prometheus_misses_is_a_ticket(tmp_path, real):
    recorded(tmp_path, real, changed(real, (AWAY, {}, {})), PAGE_WITHIN_S).assert_raised(["ticket"], by="severity")


@pytest.mark.parametrize("standby", [{}, UNABLE], ids=["healthy standbys", "unfit standbys"])
def test_a_holder_that_only_prometheus_misses_does_not_page(tmp_path, gateways, standby):
    recorded(tmp_path, gateways, changed(gateways, (AWAY, standby, standby)), PAGE_WITHIN_S).assert_raised(
        [], only=PAGES
    )


@pytest.mark.parametrize(
    "changes",
    [(AWAY, without("vpn-1", 0), without("vpn-1", 0)), (AWAY, address("failed"), {})],
    ids=["the others miss it too", "its successor fails"],
)
def test_a_silent_holder_pages_if_the_others_confirm_the_outage(tmp_path, gateways, changes):
    recording = recorded(tmp_path, gateways, changed(gateways, changes), PAGE_WITHIN_S)
    recording.assert_raised(["RaftstoreNoHolder"], only=PAGES)


def test_two_leaders_page(tmp_path, real):
    views = changed(real, ({}, {"role": "leader"}, {}))
    recorded(tmp_path, real, views, PAGE_WITHIN_S).assert_raised(["local"], by="cluster", only=PAGES)


@pytest.mark.parametrize(("sessions", "alerts"), [(0, []), (1, ["RaftstoreStickyNodeLost"])])
def test_a_silent_sticky_node_pages_unless_it_was_drained(tmp_path, real, sessions, alerts):
    """Each sticky node leads alone, and has no peers that could miss it."""
    sticky = {"strategy": "sticky", "role": "leader", "peers": [], "sessions_owned": sessions}
    before = changed(real, [sticky | {"cluster_id": name} for name in NODES])
    recording = recorded(tmp_path, before, changed(before, ({}, {}, AWAY)), PAGE_WITHIN_S)
    recording.assert_raised([*alerts, "RaftstoreSilent"])


def test_a_caller_whose_certificate_is_due_raises_one_alert_for_all_nodes(tmp_path, real):
    due = {"due_callers": [{"name": "prometheus", "role": "metrics", "end_ms": 86_400_000}]}
    views = changed(real, (due, due, {}))
    assert causes_in(views) == {Cause.CERTIFICATE_DUE}
    recorded(tmp_path, real, views, PAGE_WITHIN_S).assert_raised(["RaftstoreCallerCertificateEnds"])


@pytest.mark.parametrize(
    ("renew_ms", "alerts"),
    [(20 * 3_600_000, []), (1, ["RaftstoreCertificateEnds"])],
    ids=["fresh", "due"],
)
def test_a_one_day_certificate_alerts_only_when_it_is_due(tmp_path, real, renew_ms, alerts):
    views = changed(real, ({}, {}, {"certificate_end_ms": 86_400_000, "certificate_renew_ms": renew_ms}))
    recorded(tmp_path, views, views, PAGE_WITHIN_S).assert_raised(alerts)
