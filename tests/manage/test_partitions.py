"""In a partition, `status` and the page name the failover that helps, and trust only the majority's replica."""

import pytest

from raftstore import Binding, local_cluster
from raftstore.manage.status.causes import Cause, Condition
from raftstore.manage.status.remarks import remarks
from raftstore.manage.status.takeover import takeovers
from raftstore.manage.status.verdict import problems, verdict
from raftstore.manage.views import Unanswered, lease_of, rows
from raftstore.page.headline import summary
from raftstore.testing.waiting import until

pytestmark = pytest.mark.usefixtures("without_tls")

FAILOVER = "raftstore failover --from vpn-3"
MAJORITY = ("vpn-1", "vpn-2")


def views_of(nodes):
    return {name: node.status() for name, node in nodes.items()}


def report(views):
    return "\n".join([*remarks(views), *map(str, problems(views))])


def counts(views):
    return {row.node: row.sessions for row in rows(views)}


@pytest.fixture
async def nodes():
    """vpn-3 owns alice, is cut off, and has lost its lease."""

    def is_settled():
        views = views_of(nodes)
        live = [[lease["node"] for lease in views[name]["nodes"] if lease["live"]] for name in MAJORITY]
        are_ready = all(views[name]["ready"] for name in MAJORITY)
        return are_ready and live == [list(MAJORITY)] * 2 and views["vpn-3"]["sessions_unserved"]

    async with local_cluster(3) as nodes:
        await nodes["vpn-3"].create("alice", binding=Binding("t1", "udp", "198.51.100.7:51820"))
        nodes["vpn-3"].isolate(set(MAJORITY))
        await until(is_settled)
        yield nodes


@pytest.fixture
def views(nodes):
    return views_of(nodes)


def majority_leases(views, *names):
    return [lease_of(views[viewer], name) for viewer in MAJORITY for name in names]


async def test_the_verdict_names_the_failover(views):
    assert verdict(views) == (Condition.DEGRADED, "vpn-3 is cut off from the majority; 1 session is waiting", FAILOVER)
    assert [problem.cause for problem in problems(views)] == [Cause.SESSIONS_WAIT, Cause.NODE_NOT_READY]


async def test_the_page_shows_an_outage(nodes, views):
    top = summary(views, nodes["vpn-1"].config)
    assert (top.headline, top.severity) == (verdict(views).sentence, "outage")


async def test_a_session_that_has_left_is_not_counted_at_the_minority(nodes):
    await until(lambda: nodes["vpn-1"].explain("alice")["unserved"])
    assert sum((await nodes["vpn-1"].failover_all("vpn-3"))["taken"].values()) == 1
    await until(lambda: counts(views_of(nodes))["vpn-3"] == 0)
    views = views_of(nodes)
    assert lease_of(views["vpn-3"], "vpn-3")["sessions"] == 1
    assert "session" not in report(views) and "failover" not in report(views)
    assert verdict(views).condition is Condition.DEGRADED


async def test_the_minority_alone_gives_neither_counts_nor_a_failover(views):
    views |= dict.fromkeys(MAJORITY, Unanswered("away"))
    assert verdict(views).condition is Condition.NO_QUORUM
    assert set(counts(views).values()) == {None}
    assert "failover" not in report(views)


async def test_silent_gateways_stay_listed_without_a_majority(views):
    views |= dict.fromkeys(MAJORITY, Unanswered("away"))
    views["vpn-3"]["clients"] = {}
    assert list(takeovers(views)) == ["vpn-1", "vpn-2", "vpn-3"]


async def test_a_node_that_the_majority_has_forgotten_has_no_count(views):
    for name in MAJORITY:
        views[name]["nodes"].remove(lease_of(views[name], "vpn-3"))
    assert counts(views) == {"vpn-1": 0, "vpn-2": 0, "vpn-3": None}


@pytest.mark.parametrize(
    ("stale", "words"),
    [
        ({"sessions_total": 9, "sessions_max": 10}, "sessions_max"),
        ({"waits_for": ["vpn-1"]}, "--from vpn-1"),
        ({"clients": {"alice": {"problem": "its key is invalid"}}}, "refuses 1 client"),
        ({"clients": {"alice": {"problem": "its key is invalid"}}}, "cannot serve session"),
    ],
    ids=["capacity", "awaited gateway", "refused clients", "refused sessions"],
)
async def test_only_the_majority_is_believed(views, stale, words):
    assert words not in report(views | {"vpn-3": views["vpn-3"] | stale})
    assert words in report(views | {"vpn-2": views["vpn-2"] | stale})


async def test_no_failover_is_named_while_the_lease_lasts(views):
    for lease in majority_leases(views, "vpn-3"):
        lease["live"] = True
    assert verdict(views).sentence.startswith("vpn-3 cannot serve now") and "failover" not in report(views)


async def test_no_failover_is_named_once_the_node_is_connected_again(views):
    for name in MAJORITY:
        views[name]["peers"] = [peer | {"connected": True} for peer in views[name]["peers"]]
    assert verdict(views).sentence.startswith("vpn-3 cannot serve now") and "failover" not in report(views)


@pytest.mark.parametrize("is_silent", [False, True], ids=["answers", "silent"])
@pytest.mark.parametrize(
    ("survivors", "why"),
    [({"draining": True}, "vpn-1 and vpn-2 are drained"), ({"live": False}, "no other node has a lease")],
    ids=["drained", "without a lease"],
)
async def test_no_failover_is_named_if_no_node_can_take_over(views, survivors, why, is_silent):
    for lease in majority_leases(views, *MAJORITY):
        lease.update(survivors)
    if is_silent:
        views["vpn-3"] = Unanswered("away")
    assert verdict(views).sentence.endswith(f"No node can take over, because {why}")
    assert "failover" not in report(views)


async def test_a_gateway_without_a_gate_must_be_stopped_first(views):
    for lease in majority_leases(views, "vpn-3"):
        lease["is_ungated"] = True
    assert str(verdict(views)).endswith(f"stop its VPN first, and then run: {FAILOVER}")


async def test_waiting_sessions_come_before_a_gone_node_without_any(views):
    views["vpn-4"] = Unanswered("away")
    for name in (*MAJORITY, "vpn-3"):
        views[name]["members"].append("vpn-4")
    assert "vpn-4 is unreachable" in report(views)
    assert verdict(views).command == FAILOVER


@pytest.mark.parametrize(
    ("cause", "words"),
    [
        ({"not_ready": "NO_QUORUM: vpn-3 waits until its machine has the address to which it binds"}, "it binds"),
        ({"level_max": 1}, "Upgrade vpn-3"),
    ],
    ids=["missing address", "old release"],
)
async def test_the_failover_does_not_hide_why_the_node_is_cut_off(views, cause, words):
    assert remarks(views) == []
    views["vpn-3"] |= cause
    assert verdict(views).command == FAILOVER
    assert words in "\n".join(remarks(views))
